{{- $name := include "kvstore.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $unavailable := int .Values.maxUnavailable }}
{{- /* Only these two changes wait for the cluster, so that any other upgrade can repair one that is down. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- $shrinks := gt $running $replicas }}
{{- if and $shrinks .Release.IsInstall }}
  {{- fail (printf "the existing StatefulSet %s has %d pods: install with replicas=%d, and scale down afterwards" $name $running $running) }}
{{- end }}
{{- if $shrinks }}
  {{- /* Kubernetes would refuse the change only after the Job has removed nodes. */}}
  {{- $volume := (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec.volumeClaimTemplates | first }}
  {{- $size := $volume.spec.resources.requests.storage }}
  {{- $class := $volume.spec.storageClassName | default "" }}
  {{- if or (ne $size (toString .Values.storage.size)) (ne $class .Values.storage.className) }}
    {{- fail (printf "storage cannot be changed: scale down with storage.size=%s and storage.className=%q" $size $class) }}
  {{- end }}
{{- end }}
{{- /* After an uninstall, a scale to 0 or an orphaning delete, only the claims tell how many members there are. */}}
{{- $claim := printf "data-%s-%d" $name $replicas }}
{{- if and (not $running) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) }}
  {{- fail (printf "the claim %s belongs to a node beyond replicas=%d: start the cluster with its former replicas and scale down afterwards, or delete the claim if its node was removed" $claim $replicas) }}
{{- end }}
{{- $loosens := lt (lookup "policy/v1" "PodDisruptionBudget" .Release.Namespace $name | dig "spec" "maxUnavailable" $unavailable | int) $unavailable }}
{{- if or $shrinks $loosens }}
{{- $zones := include "kvstore.podsPerZone" . }}
{{- $command := list "python3" "-c" (.Files.Get "files/prepare.py") $name $replicas $unavailable $zones }}
{{- /* pre-install is for a release that takes over an existing StatefulSet. */}}
{{ include "kvstore.job" (dict "root" . "suffix" "prepare" "hook" "pre-install,pre-upgrade" "retries" 0 "command" (append $command (int .Values.drainTimeoutSeconds) | toStrings)) }}
---
{{- /* If that Job fails, this revision still carries the permission for its change, and a rollback can choose it. */}}
{{ include "kvstore.job" (dict "root" . "suffix" "check" "hook" "pre-rollback" "retries" 0 "command" (append $command 0 | toStrings)) }}
{{- end }}
{{- with .Values.replicationFactor }}
---
{{- $command := list "kvctl" "settings" "set" (printf "replication_factor=%d" (int .)) }}
{{ include "kvstore.job" (dict "root" $ "suffix" "configure" "hook" "post-install,post-upgrade" "retries" 10 "command" $command) }}
{{- end }}
