# An idle pod with the volume of a stopped member, in which to restore a backup or force a new cluster
#
# Apply it only while the StatefulSet is scaled to zero: see `quorumlog manual deployment`. For another
# member, replace quorumlog-0 everywhere.
#
# Afterwards delete only the pod. `kubectl delete -f` would also delete the recovered volume.

# Creates the member's claim if it has been deleted. Keep it equal to the template in kubernetes.yaml.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-quorumlog-0
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: quorumlog-recovery
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 999
    fsGroup: 999
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  affinity:
    podAntiAffinity: # a new volume should not be made on the machine of the archive
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {app.kubernetes.io/name: quorumlog-archive}
  containers:
    - name: recovery
      image: quorumlog
      imagePullPolicy: IfNotPresent
      command: [sleep, infinity]
      env: # `quorumlog snapshot restore` makes this member a cluster of one, which the others then join
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - {name: QUORUMLOG_NAME, value: quorumlog-0}
        - {name: QUORUMLOG_DATA_DIR, value: /var/lib/quorumlog/data}
        - name: QUORUMLOG_INITIAL_CLUSTER
          value: quorumlog-0=https://quorumlog-0.quorumlog-members.$(NAMESPACE).svc:2380
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/quorumlog}
        - {name: backups, mountPath: /var/lib/backups}
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data-quorumlog-0}}
    - {name: backups, emptyDir: {}} # for the file to restore
