# Creates the volume of hypha-0 from a backup, before any node starts. See docs/guides/containers.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-hypha-0
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Gi}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: hypha-restore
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
      containers:
        - name: hypha
          # Replace this with the image of the nodes, and `monday` with the backup's name.
          image: registry.example/hypha:VERSION
          args: [data, restore, --new-cluster, --key-file, /etc/hypha/key, /backups/monday, /data]
          resources:
            requests: {cpu: 100m, memory: 1Gi}
            limits: {memory: 4Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: backups, mountPath: /backups}
            - {name: key, mountPath: /etc/hypha, readOnly: true}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-hypha-0}
        - name: backups
          persistentVolumeClaim: {claimName: hypha-backups}
        - name: key
          secret: {secretName: hypha, defaultMode: 0440}
