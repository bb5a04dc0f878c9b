{{- /* Rules between values. values.schema.json checks each value alone. */}}
{{- $name := include "kvstore.name" . }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q cannot name a Service and its pods: set name to at most 40 lowercase letters, digits and hyphens, starting with a letter" $name) }}
{{- end }}

{{- /* Helm would delete the running pods, and start an empty cluster under the new name. */}}
{{- if and .Release.IsUpgrade (not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $isOurs := and (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .) $.Release.Name) (eq (first .spec.template.spec.containers).name "kvstore") }}
    {{- if $isOurs }}
      {{- fail (printf "the name cannot be changed from %s to %s: install another release, and restore a backup into it" .metadata.name $name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $factor := int (.Values.replicationFactor | default 3) }}
{{- if gt $factor (int .Values.replicas) }}
  {{- fail (printf "replicationFactor=%d needs at least %d replicas" $factor $factor) }}
{{- end }}
{{- if le $factor (mul 2 .Values.maxUnavailable) }}
  {{- fail (printf "maxUnavailable=2 would cost a shard of %d replicas its majority: set replicationFactor to 5 or 7" $factor) }}
{{- end }}

{{- if and (eq .Values.zones.source "pod") (ne .Values.zones.label "topology.kubernetes.io/zone") }}
  {{- fail "zones.source=pod works only with zones.label=topology.kubernetes.io/zone, which Kubernetes copies to pods" }}
{{- end }}
{{- if hasKey .Values.podLabels "app.kubernetes.io/name" }}
  {{- fail "podLabels cannot set app.kubernetes.io/name, which selects the pods" }}
{{- end }}
{{- if hasKey .Values.podLabels .Values.zones.label }}
  {{- fail (printf "podLabels cannot set %s, which comes from the pod's Node" .Values.zones.label) }}
{{- end }}

{{- $taken := list "https" "gossip" (int .Values.port) }}
{{- range .Values.etcd.listeners }}
  {{- range list .name (int .port) }}
    {{- if has . $taken }}{{ fail (printf "etcd.listeners: the port or port name %v is used twice" .) }}{{ end }}
    {{- $taken = append $taken . }}
  {{- end }}
{{- end }}

{{- with .Values.archive }}
  {{- if and .enabled (ne 1 (len (compact (list .volume.size .volume.existingClaim .s3.url)))) }}
    {{- fail "archive: set exactly one of volume.size, volume.existingClaim and s3.url" }}
  {{- end }}
  {{- if and .enabled .s3.url (ne 1 (len (compact (list .s3.credentialsSecret (or .s3.serviceAccountName .s3.instanceRole))))) }}
    {{- fail "archive.s3: set exactly one of credentialsSecret, serviceAccountName and instanceRole, or the last two for EKS Pod Identity" }}
  {{- end }}
  {{- if and .standby (or (not .enabled) .adopt .volume.size) }}
    {{- fail "archive.standby needs archive.enabled and the other site's s3.url or volume.existingClaim, and excludes archive.adopt" }}
  {{- end }}
  {{- if and .enabled .s3.caSecret (or (not .s3.url) (hasPrefix "http://" .s3.endpoint)) }}
    {{- fail "archive.s3.caSecret needs s3.url, and an endpoint that uses https" }}
  {{- end }}
{{- end }}

{{- if and .Values.monitoring.podMonitor.enabled (not .Values.monitoring.podMonitor.tokenSecret) }}
  {{- fail "monitoring.podMonitor.tokenSecret is required: metrics need a token with the monitor role" }}
{{- end }}
