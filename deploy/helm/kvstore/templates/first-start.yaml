{{- if include "kvstore.remembersFirstStart" . }}
{{- $name := include "kvstore.name" . }}
# The founders add their names. It has no `data` here, so that an upgrade or an apply keeps them.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-first-start
  labels: { {{- include "kvstore.label" . -}} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-first-start
  labels: { {{- include "kvstore.label" . -}} }
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-first-start], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-first-start
  labels: { {{- include "kvstore.label" . -}} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-first-start}
subjects:
  - {kind: ServiceAccount, name: {{ quote $name }}}
{{- end }}
