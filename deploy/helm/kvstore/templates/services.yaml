apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvstore.name" . | quote }}
  labels: { {{- include "kvstore.label" . -}} }
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes must find each other before any of them is ready
  selector: { {{- include "kvstore.label" . -}} }
  ports:
    - {name: https, port: {{ .Values.port }}, protocol: TCP}
    - {name: gossip, port: {{ .Values.port }}, protocol: UDP}
    {{- range .Values.etcd.listeners }}
    - {name: {{ quote .name }}, port: {{ .port }}, protocol: TCP}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvstore.name" . }}-client
  labels: { {{- include "kvstore.label" . -}} }
  {{- with .Values.clientService.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.clientService.type }}
  {{- with .Values.clientService.ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
  {{- end }}
  selector: { {{- include "kvstore.label" . -}} }
  ports:
    - {name: https, port: {{ .Values.port }}, targetPort: https, protocol: TCP}
    {{- range .Values.etcd.listeners }}
    - {name: {{ quote .name }}, port: {{ .port }}, targetPort: {{ quote .name }}, protocol: TCP}
    {{- end }}
