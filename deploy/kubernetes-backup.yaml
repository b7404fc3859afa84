# The continuous backup of the cluster of kubernetes.yaml: the archiver, and a volume for its archive
#
# `kubectl delete -f` would also delete that volume. If it can fail together with the members' volumes, give it
# another storageClassName, or copy the archive elsewhere: see `quorumlog manual backup`.

apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: quorumlog-archive
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 40Gi} # nine copies of the state, nine days of writes, and three copies for a restore
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quorumlog-archive
spec:
  replicas: 1
  strategy: {type: Recreate} # an archive has one writer
  selector:
    matchLabels: {app.kubernetes.io/name: quorumlog-archive}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorumlog-archive}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        # A machine without a member, if there is one. A required rule would also keep members off this one.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: quorumlog}
      containers:
        - name: archiver
          image: quorumlog
          imagePullPolicy: IfNotPresent
          command: [quorumlog, snapshot, follow, /var/lib/backups/archive]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: QUORUMLOG_ENDPOINTS, value: "https://quorumlog.$(NAMESPACE).svc:2379"}
            - {name: QUORUMLOG_CACERT, value: /run/secrets/root/ca.crt}
            - {name: QUORUMLOG_CERT, value: /run/secrets/root/tls.crt}
            - {name: QUORUMLOG_KEY, value: /run/secrets/root/tls.key}
          # No resource requests: on a member's machine, they could leave too little for its next pod.
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: archive, mountPath: /var/lib/backups}
            - {name: root, mountPath: /run/secrets/root, readOnly: true}
      volumes:
        - {name: archive, persistentVolumeClaim: {claimName: quorumlog-archive}}
        - {name: root, secret: {secretName: quorumlog-root, defaultMode: 0440}}
