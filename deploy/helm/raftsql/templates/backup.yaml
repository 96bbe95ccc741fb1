{{- $backup := .Values.backup }}
{{- if and $backup.to $backup.claim }}
{{- fail "set only one of backup.to and backup.claim" }}
{{- else if or $backup.to $backup.claim }}
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "raftsql.metadata" (list . "-backup") | nindent 2 }}
spec:
  schedule: {{ $backup.schedule | default "@yearly" | quote }}
  suspend: {{ not $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      {{- $args := concat (list "backup" ($backup.to | default "/backups")) $backup.args }}
      template: {{- include "raftsql.job" (dict "root" . "args" $args "isBackup" true) | nindent 8 }}
{{- else if $backup.schedule }}
{{- fail "backup.schedule requires backup.to or backup.claim" }}
{{- end }}
