# A three-node cluster with TLS and authentication. Before you apply this file, build the image and
# create the secret `raftsql`, as described in docs/operations/containers.md.
#
# The service `raftsql` routes clients to ready nodes. The headless service `raftsql-nodes` gives
# each node a stable name. It includes nodes that are not ready, because the nodes must find each
# other before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: raftsql
  labels: {app: raftsql}
spec:
  selector: {app: raftsql}
  ports:
    - {name: sql, port: 4001}
---
apiVersion: v1
kind: Service
metadata:
  name: raftsql-nodes
  labels: {app: raftsql}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: raftsql}
  ports:
    - {name: sql, port: 4001}
    - {name: peers, port: 5001}
    - {name: monitoring, port: 4090}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftsql
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftsql}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftsql
spec:
  serviceName: raftsql-nodes
  replicas: 3
  # Start all pods together, because no node becomes ready until the cluster is bootstrapped.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: raftsql}
  template:
    metadata:
      labels: {app: raftsql}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "4090"
    spec:
      # Service links would add RAFTSQL_* variables that look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # On SIGTERM, a node transfers leadership and exits within 10 seconds.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 4001
        runAsGroup: 4001
        fsGroup: 4001
        # By default, every mount would make the node's private files accessible to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: raftsql}
      containers:
        - name: raftsql
          image: raftsql
          args: [serve]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: RAFTSQL_LISTEN, value: "0.0.0.0:4001"}
            - {name: RAFTSQL_ADVERTISE, value: "$(POD_NAME).raftsql-nodes:4001"}
            - {name: RAFTSQL_MONITORING_HTTP, value: "0.0.0.0:4090"}
            - name: RAFTSQL_JOIN
              value: "raftsql-0.raftsql-nodes:4001,raftsql-1.raftsql-nodes:4001,raftsql-2.raftsql-nodes:4001"
            - {name: RAFTSQL_BOOTSTRAP_EXPECT, value: "3"}
            - {name: RAFTSQL_DATA_DIR, value: /var/lib/raftsql/data}
            - {name: RAFTSQL_SECRET_FILE, value: /etc/raftsql/secret}
            - {name: RAFTSQL_TLS_CERT, value: /etc/raftsql/node.crt}
            - {name: RAFTSQL_TLS_KEY, value: /etc/raftsql/node.key}
            - {name: RAFTSQL_TLS_CA, value: /etc/raftsql/ca.crt}
            - {name: RAFTSQL_LOG_FORMAT, value: json}
            # Kubernetes kills the whole container at its memory limit. The limit must cover the
            # running read workers, one more worker's memory for partly read results, the idle
            # workers, and the node itself.
            - {name: RAFTSQL_MAX_READ_WORKERS, value: "4"}
            - {name: RAFTSQL_MAX_READ_MEMORY_BYTES, value: "536870912"}
          ports:
            - {name: sql, containerPort: 4001}
            - {name: peers, containerPort: 5001}
            - {name: monitoring, containerPort: 4090}
          startupProbe:
            httpGet: {path: /livez, port: monitoring}
            periodSeconds: 2
            failureThreshold: 150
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: "500m", memory: 256Mi}
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftsql}
            - {name: keys, mountPath: /etc/raftsql, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: keys
          secret: {secretName: raftsql, defaultMode: 288} # Mode 0440.
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
