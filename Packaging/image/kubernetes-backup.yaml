# Backs up the running pod hypha-0 to another volume. See docs/guides/containers.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: hypha-backups
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 50Gi}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: hypha-backup
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Only pods on the same machine can share the node's volume.
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {statefulset.kubernetes.io/pod-name: hypha-0}
      containers:
        - name: hypha
          # Replace this with the image of the nodes, and `monday` with the backup's name.
          image: registry.example/hypha:VERSION
          args: [data, backup, /data, /backups/monday]
          resources:
            requests: {cpu: 100m, memory: 1Gi}
            limits: {memory: 4Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: backups, mountPath: /backups}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-hypha-0}
        - name: backups
          persistentVolumeClaim: {claimName: hypha-backups}
