{{- /*
`join` lists every pod, so that empty pods never form a new cluster while any pod has data. It is
not part of the pods' template, so scaling doesn't restart the other pods.
*/ -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "raftsql.metadata" (list . "") | nindent 2 }}
data:
  node.toml: |
    join = {{ include "raftsql.addresses" . | quote }}
    bootstrap_expect = {{ int .Values.replicas }}
    secret_file = "/etc/raftsql/secret"
    admin_password_file = "/etc/raftsql/password"
    tls_cert = "/etc/raftsql/tls.crt"
    tls_key = "/etc/raftsql/tls.key"
    tls_ca = "/etc/raftsql/ca.crt"
    {{- if .Values.archive.to }}
    archive_to = {{ toJson .Values.archive.to }}
    archive_key_file = "/etc/raftsql/archive-key"
    archive_recipients = {{ toJson .Values.archive.recipients }}
    {{- end }}
    {{- range $setting, $value := mergeOverwrite (dict "auto_replace" true) .Values.settings }}
    {{ $setting }} = {{ toJson $value }}
    {{- end }}
  jobs.py: {{ .Files.Get "files/jobs.py" | toJson }}
