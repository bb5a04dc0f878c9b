{{/* The most pods in one zone, or 0 for no limit. It applies to the first three times as many pods. A third of 4, rounded
up, would fit into two zones, so there the first three pods take a zone each and the fourth is free. */}}
{{- define "kvstore.podsPerZone" -}}
{{- if or (not .Values.zones.required) (eq .Values.zones.source "none") }}0
{{- else if eq (int .Values.replicas) 4 }}1
{{- else }}{{ div (add .Values.replicas 2) 3 }}
{{- end }}
{{- end }}

{{/* The affinity and the spread constraints of the nodes' pods.

Invariant: whether a pod may return to its zone does not depend on other zones, which may be down.
Invariant: one constraint per topologyKey, because a client-side apply merges the list by that key. */}}
{{- define "kvstore.spread" -}}
{{- $label := include "kvstore.label" . | fromYaml }}
{{- $limit := include "kvstore.podsPerZone" . | int }}
{{- $affinity := deepCopy .Values.affinity -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    nodeTaintsPolicy: Honor  # an empty Node that takes no pods must not hold back the others
    labelSelector:
      matchLabels: {{ toJson $label }}
  {{- if $limit }}
  # With fewer zones than minDomains, maxSkew is a limit for each zone, not a comparison with the emptiest one. So tainted
  # Nodes have no effect. A pod that still runs on one keeps its place, because its volume ties it to the zone.
  - maxSkew: {{ $limit }}
    minDomains: 1000
    topologyKey: {{ quote .Values.zones.label }}
    whenUnsatisfiable: DoNotSchedule
    labelSelector:
      matchLabels: {{ toJson $label }}
      matchExpressions:
        - key: statefulset.kubernetes.io/pod-name
          operator: In
          values: [{{ range $i := until (mul 3 $limit | int) }}{{ if $i }}, {{ end }}{{ include "kvstore.name" $ }}-{{ $i }}{{ end }}]
  {{- /* Below the limit, pods prefer the emptiest zone, so that the last ones can be removed later. */}}
  {{- $key := "preferredDuringSchedulingIgnoredDuringExecution" }}
  {{- $term := dict "topologyKey" .Values.zones.label "labelSelector" (dict "matchLabels" $label) }}
  {{- $rules := $affinity.podAntiAffinity | default dict }}
  {{- $_ := set $rules $key (append (get $rules $key | default list) (dict "weight" 100 "podAffinityTerm" $term)) }}
  {{- $_ := set $affinity "podAntiAffinity" $rules }}
  {{- else if ne .Values.zones.source "none" }}
  - maxSkew: 1
    topologyKey: {{ quote .Values.zones.label }}
    whenUnsatisfiable: ScheduleAnyway
    nodeTaintsPolicy: Honor
    labelSelector:
      matchLabels: {{ toJson $label }}
  {{- end }}
{{- with $affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
