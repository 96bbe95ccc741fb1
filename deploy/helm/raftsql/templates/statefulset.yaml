{{- $name := include "raftsql.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "raftsql.metadata" (list . "") | nindent 2 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.replicas }}
  # Start all pods together, because no node becomes ready without a majority.
  podManagementPolicy: Parallel
  # A rolling update would stop a healthy pod while another is down. A hook replaces the pods.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "raftsql.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftsql.nodeLabels" . | nindent 8 }}
      annotations:
        checksum/settings: {{ list .Values.settings .Values.archive | toJson | sha256sum | quote }}
        {{- range $key, $value := .Values.podAnnotations }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
    spec:
      {{- include "raftsql.pod" . | nindent 6 }}
      serviceAccountName: {{ quote .Values.serviceAccountName }}
      automountServiceAccountToken: false
      # On SIGTERM, a leader keeps serving for up to ten minutes, until another node can take over.
      terminationGracePeriodSeconds: 630
      priorityClassName: {{ quote .Values.priorityClassName }}
      topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- include "raftsql.nodeLabels" $ | nindent 20 }}
            {{- end }}
      {{- end }}
      containers:
        - {{- include "raftsql.container" . | nindent 10 }}
          args: [serve]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: RAFTSQL_ADVERTISE, value: "$(POD_NAME).{{ include "raftsql.domain" . }}:4001"}
            - {name: RAFTSQL_CONFIG, value: /etc/raftsql/node.toml}
            {{- with .Values.settings.log_format }}
            # The image sets this variable, which takes precedence over the file.
            - {name: RAFTSQL_LOG_FORMAT, value: {{ quote . }}}
            {{- end }}
          envFrom: {{ toJson .Values.envFrom }}
          ports:
            - {name: sql, containerPort: 4001}
            - {name: peers, containerPort: 5001}
            - {name: monitoring, containerPort: 4090}
          startupProbe:
            httpGet: {path: /livez, port: monitoring}
            periodSeconds: 2
            # SQLite first reads the whole WAL, which can be as large as the database.
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /livez, port: monitoring}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: monitoring}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftsql}
            - {name: files, mountPath: /etc/raftsql, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: files
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: {{ $name }}, items: [{key: node.toml, path: node.toml}]}
              - secret: {name: {{ include "raftsql.secret" (list . "tls") }}}
              - secret: {name: {{ include "raftsql.secret" (list . "cluster") }}, items: [{key: secret, path: secret}]}
              - secret: {name: {{ include "raftsql.secret" (list . "admin") }}, items: [{key: password, path: password}]}
              {{- if .Values.archive.to }}
              - secret: {name: {{ include "raftsql.secret" (list . "archive") }}, items: [{key: key, path: archive-key}]}
              {{- end }}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "raftsql.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raftsql.nodeLabels" . | nindent 6 }}
