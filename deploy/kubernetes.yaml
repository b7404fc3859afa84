# Three members on Kubernetes, with TLS: a StatefulSet, its services and its disruption budget
#
# They need the secrets of kubernetes-secrets.sh. `quorumlog manual deploy` has the steps.

# For clients. It routes to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: quorumlog
spec:
  selector: {app.kubernetes.io/name: quorumlog}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: coordinator, port: 36789, targetPort: coordinator}
---
# Gives each member a DNS name that stays when its address changes.
apiVersion: v1
kind: Service
metadata:
  name: quorumlog-members
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members must find each other to become ready
  selector: {app.kubernetes.io/name: quorumlog}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
    - {name: coordinator, port: 36789, targetPort: coordinator}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorumlog
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # or no fix could be rolled out while there is no majority
  selector:
    matchLabels: {app.kubernetes.io/name: quorumlog}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorumlog
spec:
  replicas: 3 # change it here: the next `kubectl apply` would undo a `kubectl scale`
  serviceName: quorumlog-members
  podManagementPolicy: Parallel # no member becomes ready alone
  # A rolling update ignores the disruption budget, and would stop a second member while one is not ready.
  # Run kubernetes-rollout.sh after a change instead.
  updateStrategy: {type: OnDelete, rollingUpdate: null} # null clears the default of an existing set
  # With `whenScaled: Delete`, scaling to zero would delete all data.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector:
    matchLabels: {app.kubernetes.io/name: quorumlog}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorumlog}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 20
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
        sysctls: # keeps outgoing connections from taking the coordinator's port
          - {name: net.ipv4.ip_local_reserved_ports, value: "36789"}
      affinity:
        podAntiAffinity: # remove this to try the cluster on a single machine
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: quorumlog}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: quorumlog}
      containers:
        - name: quorumlog
          image: quorumlog
          imagePullPolicy: IfNotPresent
          # The shell adds --labels only if the zone is known.
          command: [sh, -c, 'exec quorumlog serve "$@" ${ZONE:+--labels=zone=$ZONE}', sh]
          args:
            - --auto-join
            - --name=$(POD)
            - --data-dir=/var/lib/quorumlog/data
            # How far back `history` and `undo` reach. The volume must hold all that is written in this time.
            - --auto-compaction-retention=1h
            # The initial members. Leave this list as it is when you add replicas.
            - "--initial-cluster=\
              quorumlog-0=https://quorumlog-0.$(DOMAIN):2380,\
              quorumlog-1=https://quorumlog-1.$(DOMAIN):2380,\
              quorumlog-2=https://quorumlog-2.$(DOMAIN):2380"
            - --initial-advertise-peer-urls=https://$(POD).$(DOMAIN):2380
            - --advertise-client-urls=https://$(POD).$(DOMAIN):2379
            # [::] is every address, of both IPv6 and IPv4.
            - --listen-client-urls=https://[::]:2379
            - --listen-peer-urls=https://[::]:2380
            - --listen-metrics-urls=http://[::]:2381
            - --listen-coordinator-urls=https://[::]:36789
            - --cert-file=/run/secrets/server/tls.crt
            - --key-file=/run/secrets/server/tls.key
            - --trusted-ca-file=/run/secrets/server/ca.crt
            - --peer-cert-file=/run/secrets/peer/tls.crt
            - --peer-key-file=/run/secrets/peer/tls.key
            - --peer-trusted-ca-file=/run/secrets/peer/ca.crt
            # Clients of the coordinator need a token. A certificate would also admit them to the store.
            - --coordinator-trusted-ca-file=none
            - --coordinator-token-file=/run/secrets/coordinator/tokens
            # The services that transactions may call:
            # - --participant-allow=pay.shop.svc:8080,stock.shop.svc:8080
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: quorumlog-members.$(NAMESPACE).svc
            - name: ZONE # Kubernetes 1.35 and later copy this label from the pod's node
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # Set by kubernetes-rollout.sh once the cluster serves. Members without data then form no new one.
            - name: QUORUMLOG_INITIAL_CLUSTER_STATE
              valueFrom: {configMapKeyRef: {name: quorumlog-founded, key: state, optional: true}}
            # For `kubectl exec quorumlog-0 -- quorumlog ...`
            - {name: QUORUMLOG_ENDPOINTS, value: "https://$(POD).$(DOMAIN):2379"}
            - {name: QUORUMLOG_CACERT, value: /run/secrets/root/ca.crt}
            - {name: QUORUMLOG_CERT, value: /run/secrets/root/tls.crt}
            - {name: QUORUMLOG_KEY, value: /run/secrets/root/tls.key}
            - {name: QUORUMLOG_COORDINATOR, value: "https://$(POD).$(DOMAIN):36789"}
            - name: QUORUMLOG_COORDINATOR_TOKEN
              valueFrom: {secretKeyRef: {name: quorumlog-coordinator, key: operator-token}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
            - {name: coordinator, containerPort: 36789}
          # Passes without a majority, and while the member joins or replays its log: a restart would not help.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Passes for a voter that has caught up and reaches a majority.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources: # no CPU limit, since throttling delays heartbeats
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorumlog}
            - {name: server, mountPath: /run/secrets/server, readOnly: true}
            - {name: peer, mountPath: /run/secrets/peer, readOnly: true}
            - {name: root, mountPath: /run/secrets/root, readOnly: true}
            - {name: coordinator, mountPath: /run/secrets/coordinator, readOnly: true}
      volumes:
        - {name: server, secret: {secretName: quorumlog-server, defaultMode: 0440}}
        - {name: peer, secret: {secretName: quorumlog-peer, defaultMode: 0440}}
        - {name: root, secret: {secretName: quorumlog-root, defaultMode: 0440}}
        - {name: coordinator, secret: {secretName: quorumlog-coordinator, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
