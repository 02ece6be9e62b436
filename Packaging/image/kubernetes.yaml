# Three nodes, each with a disk, at https://hypha:5443. See docs/guides/containers.md. Create the cluster key first:
#   hypha key new | kubectl create secret generic hypha --from-file=key=/dev/stdin
apiVersion: v1
kind: Service
metadata:
  name: hypha
  labels: {app: hypha}
spec:
  selector: {app: hypha}
  ports:
    - {name: https, port: 5443}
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
    spec:
      terminationGracePeriodSeconds: 15
      automountServiceAccountToken: false
      # The variables for services would start with HYPHA_, like the node's settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        # Otherwise each start would make all files, including the keys, accessible to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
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
          # Replace this with the image that you have pushed.
          image: registry.example/hypha:VERSION
          env:
            - name: HYPHA_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: HYPHA_KEY_FILE, value: /etc/hypha/key}
            - {name: HYPHA_JOIN, value: "hypha-nodes:7946"}
            - {name: HYPHA_CLUSTER_SIZE, value: "3"}
            # The cluster's certificate authority signs names under .local and names without a dot, but not hypha.NAMESPACE.
            - {name: HYPHA_PUBLIC_URL, value: "https://$(HYPHA_NAME).hypha-nodes.$(NAMESPACE).svc.cluster.local:5443"}
            - {name: HYPHA_HOST, value: "hypha,hypha.$(NAMESPACE).svc.cluster.local"}
            # Raise the memory below together with these. See docs/operations/sizing.md.
            - {name: HYPHA_LOG_BYTES, value: 256MiB}
            - {name: HYPHA_DOCUMENTS_BYTES, value: 256MiB}
          resources:
            requests: {cpu: 500m, memory: 4Gi}
            limits: {memory: 4Gi}
          ports:
            - {name: https, containerPort: 5443}
            - {name: gossip, containerPort: 7946}
            - {name: gossip-udp, containerPort: 7946, protocol: UDP}
          # A node reads its data directory before it responds.
          startupProbe:
            exec: {command: [/usr/bin/hypha, health, --alive]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          # Liveness only checks that the node responds, because a node that is joining or copying must not be restarted.
          readinessProbe:
            httpGet: {path: /health, port: https, scheme: HTTPS}
            periodSeconds: 5
          livenessProbe:
            exec: {command: [/usr/bin/hypha, health, --alive]}
            periodSeconds: 10
            timeoutSeconds: 5
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: key, mountPath: /etc/hypha, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: hypha, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
