{{- $name := include "kvstore.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $unavailable := int .Values.maxUnavailable }}
{{- /* Only these two changes wait for the cluster, so that any other upgrade can repair one that is down. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- $shrinks := gt $running $replicas }}
{{- if and $shrinks .Release.IsInstall }}
  {{- fail (printf "the existing StatefulSet %s has %d pods: install with replicas=%d, and scale down afterwards" $name $running $running) }}
{{- end }}
{{- $loosens := lt (lookup "policy/v1" "PodDisruptionBudget" .Release.Namespace $name | dig "spec" "maxUnavailable" $unavailable | int) $unavailable }}
{{- if or $shrinks $loosens }}
{{- $zones := include "kvstore.podsPerZone" . }}
{{- $command := list "python3" "-c" (.Files.Get "files/prepare.py") $name $replicas $unavailable $zones (int .Values.drainTimeoutSeconds) }}
{{- /* pre-install is for a release that takes over an existing StatefulSet. */}}
{{ include "kvstore.job" (dict "root" . "suffix" "prepare" "hook" "pre-install,pre-upgrade" "retries" 0 "command" (toStrings $command)) }}
{{- end }}
{{- with .Values.replicationFactor }}
---
{{- $command := list "kvctl" "settings" "set" (printf "replication_factor=%d" (int .)) }}
{{ include "kvstore.job" (dict "root" $ "suffix" "configure" "hook" "post-install,post-upgrade" "retries" 10 "command" $command) }}
{{- end }}
