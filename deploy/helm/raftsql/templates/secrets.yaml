{{- /*
Checks the user's Secrets, and generates the others once. They outlive the release, like the
volumes, whose data is of no use without them.

A Secret is rendered only if the cluster shows that it doesn't exist. It is a hook, so it is not part
of the release, and no upgrade or rollback writes it again.
*/}}
{{- $name := include "raftsql.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $claims := lookup "v1" "PersistentVolumeClaim" $namespace "" }}
{{- /* Without a cluster, `lookup` returns nothing, not even a list without items. */}}
{{- $hasCluster := not (empty $claims) }}
{{- $keys := dict "tls" (list "tls.crt" "tls.key" "ca.crt") "cluster" (list "secret") "admin" (list "password") }}
{{- if .Values.archive.to }}
{{- $_ := set $keys "archive" (list "key") }}
{{- end }}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $hasData := not (empty $statefulSet) }}
{{- range $claims.items }}
{{- $hasData = or $hasData (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name) }}
{{- end }}
{{- /* Without the StatefulSet, nothing shows that the old volumes had no archive. */}}
{{- $addsArchive := and $statefulSet (not (contains "archive-key" (toJson $statefulSet.spec))) }}

{{- range $kind, $required := $keys }}
{{- $secret := include "raftsql.secret" (list $ $kind) }}
{{- $found := lookup "v1" "Secret" $namespace $secret }}
{{- if or $found (get $.Values.secrets $kind) }}
  {{- range $key := $required }}
    {{- if and $hasCluster (not (hasKey (default dict $found.data) $key)) }}
      {{- fail (printf "secrets.%s: the namespace %s has no Secret %s with the key %s" $kind $namespace $secret $key) }}
    {{- end }}
  {{- end }}
{{- else if not $hasCluster }}
  {{- fail (printf "cannot generate Secrets without access to the cluster, because they might replace existing ones; create your own and name them in secrets.%s, or preview with `helm install --dry-run=server`" (keys $keys | sortAlpha | join ", secrets.")) }}
{{- else if and $hasData (not (and (eq $kind "archive") $addsArchive)) }}
  {{- fail (printf "the Secret %s is missing, and a new one would not match the existing cluster or its volumes; restore it, or set secrets.%s" $secret $kind) }}
{{- else }}
  {{- $data := dict (first $required) (randAlphaNum 43 | b64enc) }}
  {{- if eq $kind "tls" }}
    {{- $service := printf "%s.%s" $name $namespace }}
    {{- $hosts := list (printf "*.%s" (include "raftsql.domain" $)) $name $service (printf "%s.svc" $service) (printf "%s.svc.cluster.local" $service) "localhost" }}
    {{- $authority := genCA (printf "%s CA" $name) 3650 }}
    {{- $pair := genSignedCert $name (list "127.0.0.1") $hosts 3650 $authority }}
    {{- $data = dict "tls.crt" (b64enc $pair.Cert) "tls.key" (b64enc $pair.Key) "ca.crt" (b64enc $authority.Cert) }}
  {{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftsql.metadata" (list $ (printf "-%s" $kind)) | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
type: {{ ternary "kubernetes.io/tls" "Opaque" (eq $kind "tls") }}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
