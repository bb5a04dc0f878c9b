# NAME below stands for this value, or else the release's name. It cannot be changed after installation.
name: ""

# Build the Dockerfile, push it, and name it here.
image: kvstore:local
imagePullPolicy: IfNotPresent
imagePullSecrets: []  # names of Secrets

# The number of nodes, at least 3. The first three found the cluster, and the others join it.
# When `helm upgrade` lowers it, a Job first drains and removes the last nodes. If that fails, no pod is stopped, and
# `kubectl logs job/NAME-prepare` says why. Delete the removed nodes' claims before you scale up again.
# `helm rollback`, `helm template` and `kubectl scale` do not run that Job, so admissionPolicy refuses them.
replicas: 3
# How long the Job waits for the drain. Give `helm upgrade` a longer --timeout.
drainTimeoutSeconds: 240

# Replicas per shard: 3, 5 or 7. A Job sets it after each install and upgrade. With null, the cluster's setting, which
# starts at 3, is left alone. Lower it in an earlier upgrade than replicas.
replicationFactor: null
# How many pods may be down at once. 2 needs five replicas of every shard, so in a running cluster raise
# replicationFactor in an earlier upgrade. 3 could cost the meta group, which has five voters, its majority.
maxUnavailable: 1
# Makes rollouts obey maxUnavailable, and refuses to scale down without the Job; see docs/kubernetes.md. It has no effect
# before Kubernetes 1.30. Set it to false if you may not create ValidatingAdmissionPolicies, which are cluster-wide.
admissionPolicy: true
# Keeps the first three pods from forming an empty cluster after losing their volumes. An init container records each
# one's first start in the ConfigMap NAME-first-start, with a Role that can only patch that. Set it to false if you may
# not create Roles, or if pods cannot reach the API server.
rememberFirstStart: true

zones:
  # Where a pod learns its zone. One that finds none exits and says why.
  #   node: an init container reads its Node. This creates a ClusterRole that can only get Nodes. The node's container
  #         has no token.
  #   pod:  from the pod's own label, without any permission. The API server must copy the label from the Node, which
  #         needs its PodTopologyLabelsAdmission feature.
  #   none: no zones. Replicas are spread over machines only.
  source: node
  label: topology.kubernetes.io/zone
  # A zone takes at most a third of the pods, rounded up, and pods stay Pending without three zones. With false, spreading
  # is only a preference, and one zone may hold a shard's majority. Use false if existing volumes tie pods to fewer zones.
  required: true

# The Secret with the keys `cluster` and `root-token` and, unless tls.secretName is set, `ca.crt`, `node.crt` and
# `node.key`. The default is NAME. After each step of rotating the first two, run `kubectl rollout restart`.
secretName: ""
tls:
  # A Secret with `ca.crt`, `tls.crt` and `tls.key`. Nodes load a renewed certificate without a restart.
  # With cert-manager, name the Secret of a Certificate that has
  #   dnsNames: ["*.NAME.NAMESPACE.svc", NAME.NAMESPACE.svc, NAME-client.NAMESPACE.svc]
  #   usages: [digital signature, server auth, client auth]
  # and a CA issuer that serves only this cluster: whoever gets such a certificate from it passes the nodes' TLS check.
  secretName: ""

# For clients, peers and metrics.
port: 7001
etcd:
  # Each has a port name, a port and optionally a keyspace; see "Tenants" in docs/etcd.md. [] turns the etcd API off.
  listeners:
    - {name: etcd, port: 2379}
    # - {name: etcd-events, port: 2381, keyspace: k8s-events}

# NAME-client, which has only the ready pods. The headless Service NAME has all of them.
clientService:
  type: ClusterIP
  ipFamilyPolicy: ""  # the cluster's primary family. PreferDualStack gives it an address of each
  annotations: {}

# Other options of `kvstore serve`, such as {log-level: debug, election-ms: 2000}.
settings: {}

# Kubernetes does not let an upgrade change these. To grow a volume, edit its claim. Claims outlive the release.
storage:
  size: 20Gi
  className: ""  # the default class. With zones, it needs volumeBindingMode: WaitForFirstConsumer

# A node uses little more than one core. A CPU limit stalls its event loop, which causes elections.
# Its memory budget is 3/4 of the memory limit or, without one, the request. settings.memory overrides both.
resources:
  requests: {cpu: "1", memory: 1Gi}
# A node keeps running until `kvctl node can-stop` agrees, usually for a few seconds, and at most until 25 s are left.
# Then it transfers its leaderships and finishes requests in flight. Allow for the time that a node needs to catch up.
terminationGracePeriodSeconds: 600

# For every pod and container. The defaults meet the restricted Pod Security level.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# For every pod.
nodeSelector: {}
tolerations: []
priorityClassName: ""
# For the nodes' pods.
affinity: {}
podAnnotations: {}
podLabels: {}

# Continuous backup; see docs/archive.md. Set either volume.size, volume.existingClaim or s3.url.
archive:
  enabled: false
  intervalSeconds: 30
  retain: ""  # such as 30d; by default the archive keeps its retention, which is 7d at first
  adopt: false  # start a separate history if the archive is another cluster's; unset it afterwards
  standby: false  # while the cluster is empty or demoted, keep it a standby of the archive; see docs/standby.md
  # A Secret whose key `token` has the admin role. The default is the root token.
  tokenSecret: ""
  # A Secret whose key `key` is the encryption key file. Restart the follower after changing it.
  encryptionKeySecret: ""
  volume:
    size: ""  # creates the claim NAME-archive, which outlives the release
    className: ""
    existingClaim: ""
  s3:
    url: ""  # s3://BUCKET/PREFIX
    endpoint: ""  # for providers other than AWS
    region: ""
    # A Secret whose key `ca.crt` has the CA of a private endpoint. It replaces the public CAs. Restart the follower after
    # changing it.
    caSecret: ""
    # Set one of these three. For EKS Pod Identity, set the last two.
    credentialsSecret: ""  # a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Restart the follower after changing it
    serviceAccountName: ""  # an existing account with a workload identity
    instanceRole: false  # ask the cloud's metadata service
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# The rules and dashboards treat all targets of the job `kvstore` as one cluster, so give each cluster its own Prometheus.
monitoring:
  # These two need the Prometheus Operator.
  podMonitor:
    enabled: false
    # Required: a Secret whose key `token` holds the output of `kvctl tokens create prometheus --role monitor`.
    tokenSecret: ""
    interval: 15s
  rules:
    enabled: false
  # Labels by which your Prometheus selects both.
  labels: {}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboards:
    enabled: false
    datasourceUid: prometheus
    labels: {grafana_dashboard: "1"}
