{{- /* files/jobs.py explains these jobs. */}}
{{- $name := include "raftsql.name" . }}
{{- range $job, $events := dict "prepare" "pre-upgrade,pre-rollback" "roll-out" "post-install,post-upgrade,post-rollback" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftsql.metadata" (list $ (printf "-%s" $job)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  {{- if eq $job "prepare" }}
  # Give up before Helm does, so that an abandoned upgrade removes no members later.
  activeDeadlineSeconds: 270
  {{- end }}
  ttlSecondsAfterFinished: 86400
  template: {{- include "raftsql.job" (dict "root" $ "args" (list $job) "isBackup" false) | nindent 4 }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "raftsql.metadata" (list . "-hooks") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "raftsql.metadata" (list . "-hooks") | nindent 2 }}
rules:
  {{- $pods := list }}
  {{- range until (int .Values.replicas) }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, delete]}
  - {apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "raftsql.metadata" (list . "-hooks") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-hooks}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-hooks, namespace: {{ quote .Release.Namespace }}}
