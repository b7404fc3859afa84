# A CronJob that backs up the cluster of kubernetes.yaml every day, and keeps the last seven backups

apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: quorumlog-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 40Gi} # room for one backup more than KEEP
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: quorumlog-backup
spec:
  schedule: "17 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3600 # a job that hangs would block all later ones
      template:
        metadata:
          labels: {app.kubernetes.io/name: quorumlog-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 999
            fsGroup: 999
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: quorumlog
              imagePullPolicy: IfNotPresent
              # Old backups are deleted only after the new one is verified and on disk.
              command:
                - sh
                - -euc
                - |
                  [ "$KEEP" -ge 1 ] || { echo "KEEP must be at least 1" >&2; exit 2; }
                  cd /var/lib/backups
                  rm -f daily-*.snap.part
                  quorumlog snapshot save --timeout=60 "daily-$(date -u +%Y%m%dT%H%M%SZ).snap"
                  ls daily-*.snap | head -n "-$KEEP" | xargs -r -d '\n' rm -v
              env:
                - {name: KEEP, value: "7"}
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - {name: QUORUMLOG_ENDPOINTS, value: "https://quorumlog.$(NAMESPACE).svc:2379"}
                - {name: QUORUMLOG_CACERT, value: /run/secrets/root/ca.crt}
                - {name: QUORUMLOG_CERT, value: /run/secrets/root/tls.crt}
                - {name: QUORUMLOG_KEY, value: /run/secrets/root/tls.key}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /var/lib/backups}
                - {name: root, mountPath: /run/secrets/root, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: quorumlog-backups}}
            - {name: root, secret: {secretName: quorumlog-root, defaultMode: 0440}}
