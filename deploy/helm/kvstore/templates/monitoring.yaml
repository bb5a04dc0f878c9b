{{- /* files/alerts.yml and files/dashboards are links into deploy/. `helm package` stores their contents. */}}
{{- $name := include "kvstore.name" . }}
{{- $monitoring := .Values.monitoring }}
{{- $label := include "kvstore.label" . | fromYaml }}
{{- if $monitoring.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote $name }}
  labels: {{ merge (dict) $label $monitoring.labels | toJson }}
spec:
  selector:
    matchLabels: {{ toJson $label }}
  podMetricsEndpoints:
    - port: https
      path: /metrics
      scheme: https
      interval: {{ $monitoring.podMonitor.interval }}
      authorization:
        credentials: {name: {{ quote $monitoring.podMonitor.tokenSecret }}, key: token}
      tlsConfig:
        ca:
          secret: {name: {{ include "kvstore.caSecret" . | quote }}, key: ca.crt}
        serverName: {{ $name }}-0.{{ $name }}.{{ .Release.Namespace }}.svc  # one certificate names all nodes
      relabelings:  # as the rules and dashboards expect
        - {action: replace, targetLabel: job, replacement: kvstore}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if $monitoring.rules.enabled }}
{{- $rules := .Files.Get "files/alerts.yml" | fromYaml }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote $name }}
  labels: {{ merge (dict) $label $monitoring.labels | toJson }}
spec:
  groups: {{- required "files/alerts.yml has no rules: use a checkout with symbolic links" $rules.groups | toYaml | nindent 4 }}
{{- end }}
{{- if $monitoring.dashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboards
  labels: {{ merge (dict) $label $monitoring.dashboards.labels | toJson }}
data:
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  kvstore-{{ base $path }}: {{ $.Files.Get $path | fromJson | toJson | replace "kvstore-prometheus" $monitoring.dashboards.datasourceUid | toJson }}
  {{- else }}
  {{- fail "files/dashboards is empty: use a checkout with symbolic links" }}
  {{- end }}
{{- end }}
