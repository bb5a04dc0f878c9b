{{- $running := lookup "policy/v1" "PodDisruptionBudget" .Release.Namespace (include "kvstore.name" .) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kvstore.name" . | quote }}
  labels: { {{- include "kvstore.label" . -}} }
  annotations:
    kvstore/admission-policy: {{ dig "admissionPolicy" true .Values.AsMap | quote }}
    {{- if lt (dig "spec" "maxUnavailable" .Values.maxUnavailable $running | int) (int .Values.maxUnavailable) }}
    {{ include "kvstore.prepared" $running }}
    {{- end }}
spec:
  maxUnavailable: {{ .Values.maxUnavailable }}  # a minority of one shard's replicas, however many nodes there are
  selector:
    matchLabels: { {{- include "kvstore.label" . -}} }
