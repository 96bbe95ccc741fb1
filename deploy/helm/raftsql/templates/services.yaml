# Routes clients to the ready nodes.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftsql.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "raftsql.nodeLabels" . | nindent 4 }}
  ports:
    - {name: sql, port: 4001}
---
# Gives each node a stable name. The nodes must find each other before they can become ready.
apiVersion: v1
kind: Service
metadata: {{- include "raftsql.metadata" (list . "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "raftsql.nodeLabels" . | nindent 4 }}
  ports:
    - {name: sql, port: 4001}
    - {name: peers, port: 5001}
    - {name: monitoring, port: 4090}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "raftsql.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ merge (include "raftsql.labels" . | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "raftsql.labels" . | nindent 6 }}
  endpoints:
    - port: monitoring
      # The alerts in deploy/prometheus expect this job name.
      relabelings: [{action: replace, targetLabel: job, replacement: raftsql}]
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "raftsql.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "raftsql.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 5001}]
      from:
        - podSelector:
            matchLabels: {{- include "raftsql.nodeLabels" . | nindent 14 }}
    - ports: [{port: 4001}]
      from:
        - podSelector:
            matchLabels: {{- include "raftsql.labels" . | nindent 14 }}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    - ports: [{port: 4090}]
      from: {{ toJson . }}
    {{- end }}
{{- end }}
