# A three-node cluster. First create the secret with which the nodes authenticate each other:
#
#   kubectl create secret generic raftsql-cluster --from-literal=secret=$(openssl rand -hex 32)
#   kubectl apply -f deploy/kubernetes/raftsql.yaml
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
    - {name: http, port: 4080}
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
        prometheus.io/port: "4080"
    spec:
      # Service links would add RAFTSQL_* variables that look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 4001
        fsGroup: 4001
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
            - {name: RAFTSQL_HTTP, value: "0.0.0.0:4080"}
            - name: RAFTSQL_JOIN
              value: "raftsql-0.raftsql-nodes:4001,raftsql-1.raftsql-nodes:4001,raftsql-2.raftsql-nodes:4001"
            - {name: RAFTSQL_BOOTSTRAP_EXPECT, value: "3"}
            - {name: RAFTSQL_DATA_DIR, value: /var/lib/raftsql/data}
            - {name: RAFTSQL_SECRET_FILE, value: /etc/raftsql/cluster/secret}
            - {name: RAFTSQL_LOG_FORMAT, value: json}
            # Kubernetes kills the whole container at its memory limit. The limit must cover the
            # running read workers, one more worker's memory for partly read results, the idle
            # workers, and the node itself.
            - {name: RAFTSQL_MAX_READ_WORKERS, value: "4"}
            - {name: RAFTSQL_MAX_READ_MEMORY_BYTES, value: "536870912"}
            # In production, add a network policy, or replace this setting with TLS and users.
            - {name: RAFTSQL_INSECURE, value: "true"}
          ports:
            - {name: sql, containerPort: 4001}
            - {name: http, containerPort: 4080}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            preStop:
              exec:
                # Transfer leadership early. The node would also do so when it receives SIGTERM.
                # If the cluster has users, store an admin's URL in the secret `raftsql-operator`.
                # See docs/operations/deployment.md.
                command:
                  - sh
                  - -c
                  - |
                    if [ -r /etc/raftsql/operator/url ]; then
                      RAFTSQL_URL="$(cat /etc/raftsql/operator/url)"
                    fi
                    export RAFTSQL_URL="${RAFTSQL_URL:-raftsql://127.0.0.1:4001/}"
                    exec raftsql transfer --away
          resources:
            requests: {cpu: "500m", memory: 256Mi}
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftsql}
            - {name: cluster, mountPath: /etc/raftsql/cluster, readOnly: true}
            - {name: operator, mountPath: /etc/raftsql/operator, readOnly: true}
      volumes:
        - name: cluster
          secret: {secretName: raftsql-cluster, defaultMode: 0440}
        - name: operator
          secret: {secretName: raftsql-operator, optional: true, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
