# A three-node cluster with TLS and authentication. See "Kubernetes" in docs/security.md for the Secret that it needs.
apiVersion: v1
kind: Service
metadata:
  name: kvstore
  labels: {app.kubernetes.io/name: kvstore}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes must find each other before any of them is ready
  selector: {app.kubernetes.io/name: kvstore}
  ports:
    - {name: https, port: 7001, protocol: TCP}
    - {name: gossip, port: 7001, protocol: UDP}
    - {name: etcd, port: 2379, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore
spec:
  maxUnavailable: 1  # a shard has three replicas, however many nodes there are
  selector:
    matchLabels: {app.kubernetes.io/name: kvstore}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvstore
spec:
  serviceName: kvstore
  replicas: 3
  podManagementPolicy: Parallel  # the first pod cannot become ready alone
  minReadySeconds: 10  # lets a restarted node catch up before the next one stops
  selector:
    matchLabels: {app.kubernetes.io/name: kvstore}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvstore}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false  # they would add KVSTORE_* variables
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: kvstore}
      containers:
        - name: kvstore
          image: kvstore:local  # build the Dockerfile, push it, and name it here
          command:
            - sh
            - -c
            - |
              a=kvstore-0.$DOMAIN:7001 b=kvstore-1.$DOMAIN:7001 c=kvstore-2.$DOMAIN:7001
              case $KVSTORE_NAME in
                kvstore-[012]) exec kvstore serve --initial-cluster "kvstore-0=$a,kvstore-1=$b,kvstore-2=$c" ;;
                *) exec kvstore serve --join "$a,$b,$c" ;;
              esac
          env:
            - {name: KVSTORE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: DOMAIN, value: "kvstore.$(NAMESPACE).svc"}
            - {name: KVSTORE_LISTEN, value: "0.0.0.0:7001"}
            - {name: KVSTORE_ADVERTISE, value: "$(KVSTORE_NAME).$(DOMAIN):7001"}
            - {name: KVSTORE_ETCD_LISTEN, value: "0.0.0.0:2379"}
            - {name: KVSTORE_LABELS, value: "host=$(HOST)"}
            - {name: KVSTORE_DATA, value: /var/lib/kvstore/data}
            - {name: KVSTORE_LOG_FORMAT, value: json}
            - {name: KVSTORE_START_TIMEOUT_MS, value: "600000"}
            - {name: KVSTORE_CLUSTER_SECRET_FILE, value: /etc/kvstore/cluster}
            - {name: KVSTORE_ROOT_TOKEN_FILE, value: /etc/kvstore/root-token}
            - {name: KVSTORE_TLS_CA, value: /etc/kvstore/ca.crt}
            - {name: KVSTORE_TLS_CERT, value: /etc/kvstore/node.crt}
            - {name: KVSTORE_TLS_KEY, value: /etc/kvstore/node.key}
            - {name: KVCTL_ENDPOINTS, value: "https://$(KVSTORE_ADVERTISE)"}
            - {name: KVCTL_CA_FILE, value: /etc/kvstore/ca.crt}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvstore/root-token}
          ports:
            - {name: https, containerPort: 7001, protocol: TCP}
            - {name: gossip, containerPort: 7001, protocol: UDP}
            - {name: etcd, containerPort: 2379, protocol: TCP}
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:  # not /readyz: a restart does not bring back a lost quorum
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: credentials, mountPath: /etc/kvstore, readOnly: true}
      volumes:
        - name: credentials
          secret: {secretName: kvstore, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
