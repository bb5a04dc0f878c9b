{{- define "kvstore.name" -}}
{{ .Values.name | default .Release.Name }}
{{- end }}

{{/* The only label in selectors. A StatefulSet's selector is immutable, and the 0.3.0 manifest had just this one. */}}
{{- define "kvstore.label" -}}
app.kubernetes.io/name: {{ include "kvstore.name" . | quote }}
{{- end }}

{{- define "kvstore.secret" -}}
{{ .Values.secretName | default (include "kvstore.name" .) }}
{{- end }}

{{- define "kvstore.caSecret" -}}
{{ .Values.tls.secretName | default (include "kvstore.secret" .) }}
{{- end }}

{{/* The founders' addresses. They need the variables of kvstore.domain. */}}
{{- define "kvstore.seeds" -}}
{{ range $i := until 3 }}{{ if $i }},{{ end }}{{ include "kvstore.name" $ }}-{{ $i }}.$(DOMAIN):{{ $.Values.port }}{{ end }}
{{- end }}

{{/* The same, as URLs. */}}
{{- define "kvstore.endpoints" -}}
https://{{ include "kvstore.seeds" . | replace "," ",https://" }}
{{- end }}

{{/* The namespace is read at run time, so that the generated manifest fits any. */}}
{{- define "kvstore.domain" -}}
- {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
- {name: DOMAIN, value: "{{ include "kvstore.name" . }}.$(NAMESPACE).svc"}
{{- end }}

{{/* A volume with the credentials of the pod's service account. */}}
{{- define "kvstore.kubernetesVolume" -}}
name: kubernetes
projected:
  sources:
    - serviceAccountToken: {path: token, expirationSeconds: 600}
    - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}

{{- define "kvstore.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false  # they would add KVSTORE_* variables
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "kvstore.container" -}}
image: {{ quote .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* For kvctl outside the nodes' pods, with kvstore.clientVolume mounted at /etc/kvctl. */}}
{{- define "kvstore.clientEnv" -}}
{{ include "kvstore.domain" . }}
- {name: KVCTL_ENDPOINTS, value: {{ include "kvstore.endpoints" . | quote }}}
- {name: KVCTL_CA_FILE, value: /etc/kvctl/ca.crt}
- {name: KVCTL_TOKEN_FILE, value: /etc/kvctl/token}
{{- end }}

{{/* Takes the root context and a token's Secret, or "" for root. Clients get neither the node key nor the cluster secret. */}}
{{- define "kvstore.clientVolume" -}}
{{- $root := first . }}{{ $token := last . -}}
name: client
projected:
  defaultMode: 288  # 0440
  sources:
    - secret:
        name: {{ include "kvstore.caSecret" $root | quote }}
        items: [{key: ca.crt, path: ca.crt}]
    - secret:
        name: {{ $token | default (include "kvstore.secret" $root) | quote }}
        items: [{key: {{ if $token }}token{{ else }}root-token{{ end }}, path: token}]
{{- end }}

{{/* Takes a dict of root, suffix, hook, retries, command and optionally account.
A finished Job stays until the next, so that its log can be read. */}}
{{- define "kvstore.job" -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "kvstore.name" .root }}-{{ .suffix }}
  labels: { {{- include "kvstore.label" .root -}} }
  annotations:
    helm.sh/hook: {{ .hook }}
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: {{ .retries }}
  activeDeadlineSeconds: {{ add .root.Values.drainTimeoutSeconds 3600 }}  # for a pod that cannot start
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ include "kvstore.name" .root }}-{{ .suffix }}}
    spec:
      {{- include "kvstore.pod" .root | nindent 6 }}
      restartPolicy: Never
      serviceAccountName: {{ .account | default "default" | quote }}
      containers:
        - name: {{ .suffix }}
          {{- include "kvstore.container" .root | nindent 10 }}
          command: {{- toYaml .command | nindent 12 }}
          env: {{- include "kvstore.clientEnv" .root | nindent 12 }}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: client, mountPath: /etc/kvctl, readOnly: true}
            {{- if .account }}
            - {name: kubernetes, mountPath: /run/kubernetes, readOnly: true}
            {{- end }}
      volumes:
        - {{ include "kvstore.clientVolume" (list .root "") | nindent 10 | trim }}
        {{- if .account }}
        - {{ include "kvstore.kubernetesVolume" . | nindent 10 | trim }}
        {{- end }}
{{- end }}

{{- /* The request, but at least the smallest budget. Under a limit, nothing: the node reads that from its cgroup. */}}
{{- define "kvstore.memory" -}}
{{- $request := dig "requests" "memory" "" .Values.resources }}
{{- if and $request (not (dig "limits" "memory" "" .Values.resources)) }}
{{- $text := toJson $request | trimAll "\"" }}
{{- $small := and (regexMatch "^[0-9]+Mi?$" $text) (le (regexFind "[0-9]+" $text | atoi) (ternary 256 268 (hasSuffix "i" $text))) }}
{{- ternary "256Mi" $text $small }}
{{- end }}
{{- end }}

{{/* Empty for false. `helm upgrade --reuse-values` from an earlier chart leaves the value absent. */}}
{{- define "kvstore.remembersFirstStart" -}}
{{- if dig "rememberFirstStart" true .Values.AsMap }}true{{ end }}
{{- end }}

{{/* The text of a script in files/, with api_server.py in place of its import. Takes (list ROOT FILE). */}}
{{- define "kvstore.apiScript" -}}
{{- $files := (first .).Files }}
{{- $files.Get (print "files/" (last .)) | replace "from api_server import call_api" ($files.Get "files/api_server.py") | trim }}
{{- end }}

{{/* Empty unless an init container of the nodes' pods talks to the API server. */}}
{{- define "kvstore.hasAccount" -}}
{{- if or (eq .Values.zones.source "node") (include "kvstore.remembersFirstStart" .) }}true{{ end }}
{{- end }}

{{/* Empty for false. The value is absent after `helm upgrade --reuse-values` from a chart that lacked it. */}}
{{- define "kvstore.hasAdmissionPolicy" -}}
{{- if and (dig "admissionPolicy" true .Values.AsMap) (.Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy") }}true{{ end }}
{{- end }}
