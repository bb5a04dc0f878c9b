{{- if include "kvstore.hasAccount" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "kvstore.name" . | quote }}
  labels: { {{- include "kvstore.label" . -}} }
automountServiceAccountToken: false
{{- end }}
{{- if eq .Values.zones.source "node" }}
{{- $role := printf "kvstore:%s:%s" .Release.Namespace (include "kvstore.name" .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: { {{- include "kvstore.label" . -}} }
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: { {{- include "kvstore.label" . -}} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "kvstore.name" . | quote }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
