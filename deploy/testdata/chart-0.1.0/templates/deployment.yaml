{{- include "fanfare.validate" .Values }}
{{- $sqlite := eq .Values.store "sqlite" }}
{{- $tls := .Values.tls.secretName }}
{{- $secrets := dict "auth" .Values.auth.secretName "tls" $tls "client-ca" .Values.tls.clientCASecretName }}
{{- $liveness := include "fanfare.probe" (dict "tls" $tls "path" "/livez" "service" "liveness") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "fanfare.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicaCount }}
  strategy:
    {{- if $sqlite }}
    type: Recreate
    {{- else }}
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
    {{- end }}
  # Wait as long as an old pod can take to exit (the drain delay plus 20 seconds), so that
  # only one pod drains at a time during a rollout.
  minReadySeconds: {{ $sqlite | ternary 0 (add .Values.drainDelaySeconds 20) }}
  selector:
    matchLabels:
      {{- include "fanfare.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "fanfare.selector" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      # The server exits within 20 seconds after the drain delay. Add a 5-second margin.
      terminationGracePeriodSeconds: {{ add .Values.drainDelaySeconds 25 }}
      automountServiceAccountToken: false
      # Service links would add FANFARE_* environment variables, and the server uses that prefix
      # for its own settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      {{- pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "affinity" | toYaml | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "fanfare.selector" . | nindent 14 }}
      containers:
        - name: fanfare
          image: "{{ required "image.repository is required" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - --grpc=0.0.0.0:7420
            - --http=0.0.0.0:7480
            - --metrics-addr=0.0.0.0:7490
            - --drain-delay={{ .Values.drainDelaySeconds }}s
            {{- if $sqlite }}
            - --store=sqlite:/var/lib/fanfare/fanfare.db
            {{- else }}
            # Count two extra pods, because a rollout adds one starting and one draining pod.
            - --replicas={{ add .Values.replicaCount 2 }}
            {{- end }}
            {{- if .Values.auth.secretName }}
            - --jwt-secret-file=/etc/fanfare/auth/jwt-secret
            {{- end }}
            {{- if $tls }}
            - --tls-cert-file=/etc/fanfare/tls/tls.crt
            - --tls-key-file=/etc/fanfare/tls/tls.key
            {{- end }}
            {{- if .Values.tls.clientCASecretName }}
            - --tls-client-ca-file=/etc/fanfare/client-ca/ca.crt
            {{- end }}
            {{- range $name, $value := .Values.flags }}
            {{- range kindIs "slice" $value | ternary $value (list $value) }}
            {{- /* toJson keeps large numbers out of scientific notation. */}}
            - {{ printf "--%s=%s" $name (kindIs "string" . | ternary . (toJson .)) | quote }}
            {{- end }}
            {{- end }}
          env:
            {{- if $sqlite }}
            - { name: SQLITE_TMPDIR, value: /var/lib/fanfare }
            {{- else }}
            {{- $secret := required "postgres.secretName is required" .Values.postgres.secretName | quote }}
            - name: FANFARE_STORE
              valueFrom:
                secretKeyRef: { name: {{ $secret }}, key: url }
            - name: FANFARE_LISTEN_STORE
              valueFrom:
                secretKeyRef: { name: {{ $secret }}, key: listen-url, optional: true }
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: grpc, containerPort: 7420 }
            - { name: http, containerPort: 7480 }
            - { name: metrics, containerPort: 7490 }
          startupProbe:
            {{- $liveness | nindent 12 }}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            {{- $liveness | nindent 12 }}
          readinessProbe:
            {{- include "fanfare.probe" (dict "tls" $tls "path" "/healthz" "service" "") | nindent 12 }}
            periodSeconds: 2
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            {{- if $sqlite }}
            - { name: data, mountPath: /var/lib/fanfare }
            {{- end }}
            {{- range $name, $secret := $secrets }}
            {{- if $secret }}
            - { name: {{ $name }}, mountPath: /etc/fanfare/{{ $name }}, readOnly: true }
            {{- end }}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- if $sqlite }}
        - name: data
          persistentVolumeClaim: { claimName: {{ include "fanfare.name" . }} }
        {{- end }}
        {{- range $name, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $name }}
          secret: { secretName: {{ quote $secret }} }
        {{- end }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
