{{- /* Invariant: serviceName, podManagementPolicy, the selector and the claim template equal those of the 0.3.0 manifest,
because they are immutable. So do the nodes' names, addresses and data directory. */}}
{{- $name := include "kvstore.name" . }}
{{- $zones := .Values.zones }}
{{- $remembers := include "kvstore.remembersFirstStart" . }}
{{- $hasAccount := include "kvstore.hasAccount" . }}
{{- $founders := list }}
{{- range $i, $address := splitList "," (include "kvstore.seeds" .) }}
  {{- $founders = append $founders (printf "%s-%d=%s" $name $i $address) }}
{{- end }}
{{- $etcd := list }}
{{- range .Values.etcd.listeners }}
  {{- $etcd = append $etcd (printf "0.0.0.0:%d=%s" (int .port) (.keyspace | default "") | trimSuffix "=") }}
{{- end }}
{{- $tls := ternary "/etc/kvstore" "/etc/kvstore-tls" (empty .Values.tls.secretName) }}
{{- $pair := ternary "node" "tls" (empty .Values.tls.secretName) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  labels: { {{- include "kvstore.label" . -}} }
  annotations:
    kvstore/replicas: {{ int .Values.replicas | quote }}  # so that Helm notices when something else has scaled it
    {{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
    {{- if and $running (not $running.spec.replicas) }}
    {{- /* jobs.yaml has compared replicas with the claims. A rollback repeats an old generation, which admission.yaml refuses. */}}
    kvstore/starts-generation: {{ int64 $running.metadata.generation | quote }}
    {{- end }}
spec:
  serviceName: {{ quote $name }}
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel  # the first pod cannot become ready alone, and a pod that is down must not block others
  minReadySeconds: 10  # a version that crashes soon after its start halts the rollout
  selector:
    matchLabels: { {{- include "kvstore.label" . -}} }
  template:
    metadata:
      labels:
        {{- include "kvstore.label" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "kvstore.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- include "kvstore.spread" . | nindent 6 }}
      {{- /* Always named: if the field is left out, Kubernetes keeps the previous account. */}}
      serviceAccountName: {{ empty $hasAccount | ternary "default" $name | quote }}
      {{- if $hasAccount }}
      initContainers:
      {{- end }}
      {{- if eq $zones.source "node" }}
        - name: zone
          {{- include "kvstore.container" . | nindent 10 }}
          command:
            - python3
            - -c
            - | {{- include "kvstore.apiScript" (list . "read_zone.py") | nindent 14 }}
          args: ["$(HOST)", {{ quote $zones.label }}, /run/kubernetes, /run/zone/name]
          env:
            - {name: HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: kubernetes, mountPath: /run/kubernetes, readOnly: true}
            - {name: zone, mountPath: /run/zone}
      {{- end }}
      {{- if $remembers }}
        - name: first-start
          {{- include "kvstore.container" . | nindent 10 }}
          command:
            - python3
            - -c
            - | {{- include "kvstore.apiScript" (list . "record_first_start.py") | nindent 14 }}
          args: ["$(POD)", {{ $name }}-first-start, /run/kubernetes, /run/first-start, /var/lib/kvstore]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: kubernetes, mountPath: /run/kubernetes, readOnly: true}
            - {name: first-start, mountPath: /run/first-start, readOnly: true}
            - {name: data, mountPath: /var/lib/kvstore}
      {{- end }}
      containers:
        - name: kvstore
          {{- include "kvstore.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - |
              {{- if ne $zones.source "none" }}
              read -r zone < /run/zone/name
              if [ -z "$zone" ]; then
                echo "this pod has no label {{ $zones.label }}: see zones.source in the chart's values" >&2
                exit 2
              fi
              export KVSTORE_LABELS="zone=$zone,$KVSTORE_LABELS"
              {{- end }}
              {{- if $remembers }}
              [ -e /var/lib/kvstore/first-volume ] || touch "$KVSTORE_FIRST_START_FILE"
              {{- end }}
              case $POD_IPS in *:*)  # [::] also accepts IPv4, but needs a kernel with IPv6
                export KVSTORE_LISTEN="[::]:{{ .Values.port }}"
                {{- with $etcd }}
                export KVSTORE_ETCD_LISTEN={{ join "," . | replace "0.0.0.0:" "[::]:" | quote }}
                {{- end }}
              esac
              case $KVSTORE_NAME in
                {{ $name }}-[012]) exec kvstore serve --initial-cluster "$FOUNDERS" ;;
                *) exec kvstore serve --join "$SEEDS" ;;
              esac
          env:
            - {name: KVSTORE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- include "kvstore.domain" . | nindent 12 }}
            - {name: HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
            - {name: FOUNDERS, value: {{ join "," $founders | quote }}}
            - {name: SEEDS, value: {{ include "kvstore.seeds" . | quote }}}
            - {name: KVSTORE_LISTEN, value: "0.0.0.0:{{ .Values.port }}"}
            - {name: KVSTORE_ADVERTISE, value: "$(KVSTORE_NAME).$(DOMAIN):{{ .Values.port }}"}
            {{- with $etcd }}
            - {name: KVSTORE_ETCD_LISTEN, value: {{ join "," . | quote }}}
            {{- end }}
            - {name: KVSTORE_LABELS, value: "host=$(HOST)"}
            - {name: KVSTORE_DATA, value: /var/lib/kvstore/data}
            - {name: KVSTORE_FIRST_START_FILE, value: /var/lib/kvstore/started}
            - {name: KVSTORE_CLUSTER_SECRET_FILE, value: /etc/kvstore/cluster}
            - {name: KVSTORE_ROOT_TOKEN_FILE, value: /etc/kvstore/root-token}
            - {name: KVSTORE_TLS_CA, value: {{ $tls }}/ca.crt}
            - {name: KVSTORE_TLS_CERT, value: {{ $tls }}/{{ $pair }}.crt}
            - {name: KVSTORE_TLS_KEY, value: {{ $tls }}/{{ $pair }}.key}
            {{- $defaults := dict "log-format" "json" "start-timeout-ms" 600000 }}
            {{- with include "kvstore.memory" . }}{{ $_ := set $defaults "memory" . }}{{ end }}
            {{- if .Values.archive.standby }}{{ $_ := set $defaults "initial-role" "standby" }}{{ end }}
            {{- range $key, $value := mergeOverwrite $defaults .Values.settings }}
            {{- /* toJson, because Helm would print a large number with an exponent. */}}
            - {name: KVSTORE_{{ $key | upper | replace "-" "_" }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
            {{- end }}
            {{- /* Also the founders: a pod can be ready while cached DNS records still lead its name to its predecessor. */}}
            - {name: KVCTL_ENDPOINTS, value: "https://$(KVSTORE_ADVERTISE),{{ include "kvstore.endpoints" . }}"}
            - {name: KVCTL_CA_FILE, value: {{ $tls }}/ca.crt}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvstore/root-token}
          ports:
            - {name: https, containerPort: {{ .Values.port }}, protocol: TCP}
            - {name: gossip, containerPort: {{ .Values.port }}, protocol: UDP}
            {{- range .Values.etcd.listeners }}
            - {name: {{ quote .name }}, containerPort: {{ .port }}, protocol: TCP}
            {{- end }}
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 300
            terminationGracePeriodSeconds: 35  # a hung node does not get the time that is meant for can-stop
          livenessProbe:  # not /readyz: a restart does not bring back a lost quorum
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 35
          readinessProbe:  # partial: one unavailable shard must not empty the client Service
            httpGet: {path: "/readyz?partial=true", port: https, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
          lifecycle:
            preStop:  # a ready pod may still be catching up, so the disruption budget is not enough
              exec:
                command:
                  - python3
                  - -c
                  - | {{- .Files.Get "files/wait_to_stop.py" | trim | nindent 20 }}
                  - "{{ sub .Values.terminationGracePeriodSeconds 30 }}"  # leaves 25 s for the node to stop
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- /* No subPath: Kubernetes would not update a rotated Secret. */}}
            - {name: data, mountPath: /var/lib/kvstore}
            - {name: credentials, mountPath: /etc/kvstore, readOnly: true}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: {{ $tls }}, readOnly: true}
            {{- end }}
            {{- if ne $zones.source "none" }}
            - {name: zone, mountPath: /run/zone, readOnly: true}
            {{- end }}
      volumes:
        - name: credentials
          secret: {secretName: {{ include "kvstore.secret" . | quote }}, defaultMode: 288}  # 0440
        {{- with .Values.tls.secretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- if $hasAccount }}
        - {{ include "kvstore.kubernetesVolume" . | nindent 10 | trim }}
        {{- end }}
        {{- if $remembers }}
        - name: first-start
          configMap: {name: {{ $name }}-first-start, optional: true}
        {{- end }}
        {{- if eq $zones.source "node" }}
        - name: zone
          emptyDir: {}
        {{- else if eq $zones.source "pod" }}
        - name: zone
          downwardAPI:
            items: [{path: name, fieldRef: {fieldPath: "metadata.labels['{{ $zones.label }}']"}}]
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
