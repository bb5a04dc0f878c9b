apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kvstore.name" . | quote }}
  labels: { {{- include "kvstore.label" . -}} }
  annotations:
    kvstore/admission-policy: {{ dig "admissionPolicy" true .Values.AsMap | quote }}
spec:
  maxUnavailable: {{ .Values.maxUnavailable }}  # a minority of one shard's replicas, however many nodes there are
  selector:
    matchLabels: { {{- include "kvstore.label" . -}} }
