{{- $name := printf "%s-archive" (include "kvstore.name" .) }}
{{- $archive := .Values.archive }}
{{- $s3 := $archive.s3 }}
{{- if $archive.enabled }}
{{- if $archive.volume.size }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: { {{- include "kvstore.label" . -}} }
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $archive.volume.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ $archive.volume.size }}}
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: { {{- include "kvstore.label" . -}} }
spec:
  # One follower at a time. If a lost machine leaves two, the archive itself lets only the newer one write.
  # A Deployment restarts a displaced follower too, which takes the archive back: disable it before starting another.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      {{- include "kvstore.pod" . | nindent 6 }}
      {{- /* Always named: if the field is left out, Kubernetes keeps the previous account. */}}
      serviceAccountName: {{ and $s3.url $s3.serviceAccountName | default "default" | quote }}
      terminationGracePeriodSeconds: 35  # the last cut takes up to 20 s
      containers:
        - name: archive  # it has no probes: the cluster monitors it (KvstoreArchiveBehind)
          {{- include "kvstore.container" . | nindent 10 }}
          command:
            - kvctl
            - {{ if $archive.standby }}standby{{ else }}archive{{ end }}
            - follow
            - {{ $s3.url | default "/var/lib/kvstore/archive" | quote }}
            - --interval={{ $archive.intervalSeconds }}
            {{- with $archive.retain }}
            - --retain={{ . }}
            {{- end }}
            {{- if $archive.standby }}
            - --and-archive
            {{- end }}
            {{- if $archive.adopt }}
            - --adopt
            {{- end }}
            {{- if $archive.encryptionKeySecret }}
            - --encryption-key-file=/etc/archive/key
            {{- end }}
            {{- if and $s3.url $s3.endpoint }}
            - {{ printf "--s3-endpoint=%s" $s3.endpoint | quote }}
            {{- end }}
            {{- if and $s3.url $s3.instanceRole }}
            - --s3-instance-role
            {{- end }}
          env:
            {{- include "kvstore.clientEnv" . | nindent 12 }}
            - {name: TMPDIR, value: /var/tmp/archive}
            {{- with $s3.region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
            {{- if $s3.caSecret }}
            - {name: AWS_CA_BUNDLE, value: /etc/bucket/ca.crt}
            {{- end }}
          {{- if and $s3.url $s3.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote $s3.credentialsSecret }}}
          {{- end }}
          resources: {{- toYaml $archive.resources | nindent 12 }}
          volumeMounts:
            - {name: client, mountPath: /etc/kvctl, readOnly: true}
            - {name: scratch, mountPath: /var/tmp/archive}
            {{- if $archive.encryptionKeySecret }}
            - {name: key, mountPath: /etc/archive, readOnly: true}
            {{- end }}
            {{- if $s3.caSecret }}
            - {name: bucket-ca, mountPath: /etc/bucket, readOnly: true}
            {{- end }}
            {{- if not $s3.url }}
            - {name: archive, mountPath: /var/lib/kvstore}
            {{- end }}
      volumes:
        - {{ include "kvstore.clientVolume" (list . $archive.tokenSecret) | nindent 10 | trim }}
        - name: scratch
          emptyDir: {}
        {{- with $archive.encryptionKeySecret }}
        - name: key
          secret: {secretName: {{ quote . }}, defaultMode: 288, items: [{key: key, path: key}]}
        {{- end }}
        {{- with $s3.caSecret }}
        - name: bucket-ca
          secret: {secretName: {{ quote . }}, defaultMode: 288, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- if not $s3.url }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ $archive.volume.existingClaim | default $name | quote }}}
        {{- end }}
{{- end }}
