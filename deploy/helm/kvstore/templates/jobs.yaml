{{- $name := include "kvstore.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $unavailable := int .Values.maxUnavailable }}
{{- /* Only these two changes wait for the cluster, so that any other upgrade can repair one that is down. */}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := dig "spec" "replicas" 0 $statefulSet | int }}
{{- $shrinks := gt $running $replicas }}
{{- if and $shrinks .Release.IsInstall }}
  {{- fail (printf "the existing StatefulSet %s has %d pods: install with replicas=%d, and scale down afterwards" $name $running $running) }}
{{- end }}
{{- if $shrinks }}
  {{- if eq (dig "metadata" "annotations" "kvstore/replicas" "" $statefulSet) (toString $replicas) }}
    {{- fail (printf "the StatefulSet was scaled to %d without Helm, and this upgrade would remove nodes: set replicas=%d" $running $running) }}
  {{- end }}
  {{- /* Kubernetes would refuse the change only after the Job has removed nodes. */}}
  {{- $volume := first $statefulSet.spec.volumeClaimTemplates }}
  {{- $size := $volume.spec.resources.requests.storage }}
  {{- $class := $volume.spec.storageClassName | default "" }}
  {{- if or (ne $size (toString .Values.storage.size)) (ne $class .Values.storage.className) }}
    {{- fail (printf "storage cannot be changed, and this upgrade also lowers replicas from %d to %d. To keep the earlier values, add --reset-then-reuse-values; or scale down with storage.size=%s and storage.className=%q" $running $replicas $size $class) }}
  {{- end }}
{{- end }}
{{- range $number := untilStep 3 (add1 $replicas | int) 1 }}
  {{- $claim := printf "data-%s-%d" $name $number }}
  {{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}
    {{- $isRemoved := dig "metadata" "annotations" "kvstore/removed" "" . }}
    {{- if and $isRemoved (lt $number $replicas) }}
      {{- fail (printf "the claim %s belongs to a node that was removed, and cannot rejoin: delete the claim and any pod that uses it, or set replicas=%d. If the scale-down was interrupted and kvctl members still lists that node, instead run: kubectl -n %s annotate pvc %s kvstore/removed-" $claim $number $.Release.Namespace $claim) }}
    {{- end }}
    {{- /* After an uninstall, a scale to 0 or an orphaning delete, only the claims tell how many members there are. */}}
    {{- if and (not $isRemoved) (eq $number $replicas) (not $running) }}
      {{- fail (printf "the claim %s belongs to a node beyond replicas=%d: start the cluster with its former replicas and scale down afterwards, or delete the claim if its node was removed" $claim $replicas) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $loosens := lt (lookup "policy/v1" "PodDisruptionBudget" .Release.Namespace $name | dig "spec" "maxUnavailable" $unavailable | int) $unavailable }}
{{- /* pre-install is for a release that takes over an existing StatefulSet. */}}
{{- $hook := "pre-install,pre-upgrade" }}
{{- $account := printf "%s-prepare" $name }}
{{- $annotations := dict "helm.sh/hook" $hook "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" $account "labels" (include "kvstore.label" . | fromYaml) "annotations" $annotations | toJson }}
# Every upgrade and rollback replaces this account and then deletes it. So a Job that an interrupted upgrade has left
# running cannot remove nodes after them.
apiVersion: v1
kind: ServiceAccount
metadata: {{ replace $hook (printf "%s,pre-rollback" $hook) $metadata }}
automountServiceAccountToken: false
{{- if or $shrinks $loosens }}
{{- $zones := include "kvstore.podsPerZone" . }}
{{- $script := include "kvstore.apiScript" (list . "prepare.py") }}
{{- $command := list "python3" "-c" $script $name $running $replicas $unavailable $zones (int .Values.drainTimeoutSeconds) "/run/kubernetes" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get, patch]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], resourceNames: [{{ quote $name }}], verbs: [get, patch]}
  {{- range untilStep $replicas $running 1 }}
  - {apiGroups: [""], resources: [persistentvolumeclaims], resourceNames: [data-{{ $name }}-{{ . }}], verbs: [patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $account }}, namespace: {{ quote .Release.Namespace }}}
---
{{ include "kvstore.job" (dict "root" . "suffix" "prepare" "hook" $hook "retries" 0 "command" (toStrings $command) "account" $account) }}
{{- end }}
{{- with .Values.replicationFactor }}
---
{{- $command := list "kvctl" "settings" "set" (printf "replication_factor=%d" (int .)) }}
{{ include "kvstore.job" (dict "root" $ "suffix" "configure" "hook" "post-install,post-upgrade" "retries" 10 "command" $command) }}
{{- end }}
