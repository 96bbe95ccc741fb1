{{/* The name of the StatefulSet and the Service. A CronJob's name may have only 52 characters. */}}
{{- define "raftsql.name" -}}
{{- $name := ternary .Release.Name (printf "%s-raftsql" .Release.Name) (contains "raftsql" .Release.Name) -}}
{{- $name | trunc 44 | trimSuffix "-" -}}
{{- end }}

{{/* The domain of the pods' host names. */}}
{{- define "raftsql.domain" -}}
{{ include "raftsql.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The advertised addresses of all pods, separated by commas. */}}
{{- define "raftsql.addresses" -}}
{{- range $number := until (int .Values.replicas) -}}
{{ if $number }},{{ end }}{{ include "raftsql.name" $ }}-{{ $number }}.{{ include "raftsql.domain" $ }}:4001
{{- end -}}
{{- end }}

{{- define "raftsql.labels" -}}
app.kubernetes.io/name: raftsql
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, but not the pods of the jobs. */}}
{{- define "raftsql.nodeLabels" -}}
{{ include "raftsql.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* Usage: include "raftsql.metadata" (list $ SUFFIX) */}}
{{- define "raftsql.metadata" -}}
name: {{ include "raftsql.name" (first .) }}{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "raftsql.labels" (first .) | nindent 2 }}
{{- end }}

{{/* Usage: include "raftsql.secret" (list $ KIND), where KIND is a key of .Values.secrets */}}
{{- define "raftsql.secret" -}}
{{ get (first .).Values.secrets (last .) | default (printf "%s-%s" (include "raftsql.name" (first .)) (last .)) }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "raftsql.pod" -}}
{{- /* Service links would add RAFTSQL_* variables that look like settings. */ -}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "raftsql.container" -}}
name: raftsql
image: "{{ required "image.repository is required" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The pod of a job. Usage: include "raftsql.job" (dict "root" $ "args" LIST "isBackup" BOOLEAN) */}}
{{- define "raftsql.job" -}}
{{- $ := .root }}
{{- $claim := and .isBackup $.Values.backup.claim -}}
metadata:
  labels:
    {{- include "raftsql.labels" $ | nindent 4 }}
    app.kubernetes.io/component: job
spec:
  {{- include "raftsql.pod" $ | nindent 2 }}
  restartPolicy: Never
  serviceAccountName: {{ ternary $.Values.serviceAccountName (printf "%s-hooks" (include "raftsql.name" $)) .isBackup | quote }}
  automountServiceAccountToken: {{ not .isBackup }}
  containers:
    - {{- include "raftsql.container" $ | nindent 6 }}
      command: [python, -u, /etc/raftsql/jobs.py]
      args: {{ toJson .args }}
      env:
        - {name: STATEFUL_SET, value: {{ include "raftsql.name" $ }}}
        - {name: ADDRESSES, value: {{ include "raftsql.addresses" $ | quote }}}
      {{- if .isBackup }}
      envFrom: {{ toJson $.Values.envFrom }}
      {{- end }}
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 1Gi}
      volumeMounts:
        - {name: files, mountPath: /etc/raftsql, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        {{- if $claim }}
        - {name: backups, mountPath: /backups}
        {{- end }}
  volumes:
    - name: files
      projected:
        defaultMode: 0440
        sources:
          - configMap: {name: {{ include "raftsql.name" $ }}, items: [{key: jobs.py, path: jobs.py}]}
          - secret: {name: {{ include "raftsql.secret" (list $ "tls") }}, items: [{key: ca.crt, path: ca.crt}]}
          - secret: {name: {{ include "raftsql.secret" (list $ "admin") }}, items: [{key: password, path: password}]}
    - {name: tmp, emptyDir: {}}
    {{- if $claim }}
    - {name: backups, persistentVolumeClaim: {claimName: {{ $claim | quote }}}}
    {{- end }}
{{- end }}
