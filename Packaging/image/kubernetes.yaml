# Three nodes, each with a disk: kubectl apply -f Packaging/image/kubernetes.yaml
# Agents in the cluster use http://hypha:5000. To look at it: kubectl port-forward hypha-0 5000
apiVersion: v1
kind: Service
metadata:
  name: hypha
  labels: {app: hypha}
spec:
  selector: {app: hypha}
  ports:
    - {name: http, port: 5000}
---
# DNS names for the individual pods. They resolve before a pod is ready, so that the nodes can find each other.
apiVersion: v1
kind: Service
metadata:
  name: hypha-nodes
  labels: {app: hypha}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: hypha}
  ports:
    - {name: gossip, port: 7946}
    - {name: gossip-udp, port: 7946, protocol: UDP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hypha
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: hypha}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hypha
spec:
  serviceName: hypha-nodes
  replicas: 3
  # No pod is ready before all three have met and founded the cluster, so they must start together.
  podManagementPolicy: Parallel
  # An update stops the next pod only after the last has been ready for this long. A ready pod has all data.
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 10
  selector:
    matchLabels: {app: hypha}
  template:
    metadata:
      labels: {app: hypha}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "5000"}
    spec:
      terminationGracePeriodSeconds: 15
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: hypha}
      containers:
        - name: hypha
          image: hypha
          env:
            - name: HYPHA_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: HYPHA_JOIN, value: "hypha-nodes:7946"}
            - {name: HYPHA_CLUSTER_SIZE, value: "3"}
            - {name: HYPHA_PUBLIC_URL, value: "http://$(HYPHA_NAME).hypha-nodes:5000"}
            - {name: HYPHA_HOST, value: "hypha"}
            # Any client that reaches a port has full access. Restrict access with a NetworkPolicy.
            - {name: HYPHA_INSECURE, value: "true"}
          ports:
            - {name: http, containerPort: 5000}
            - {name: gossip, containerPort: 7946}
            - {name: gossip-udp, containerPort: 7946, protocol: UDP}
          # Liveness only checks that the node responds, because a node that is joining or copying must not be restarted.
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
          livenessProbe:
            exec: {command: [/usr/bin/hypha, health, --alive]}
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
