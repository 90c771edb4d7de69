{{- include "fanfare.validate" .Values }}
{{- $sqlite := eq .Values.store "sqlite" }}
{{- $tls := .Values.tls.secretName }}
{{- $secrets := dict "auth" .Values.auth.secretName "tls" $tls "client-ca" .Values.tls.clientCASecretName }}
{{- $account := .Values.serviceAccount | default dict }}
{{- $podSecurity := .Values.podSecurityContext | default dict }}
{{- $liveness := include "fanfare.probe" (dict "tls" $tls "path" "/livez" "service" "liveness") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "fanfare.name" . }}
  {{- include "fanfare.metadata" . | nindent 2 }}
  annotations:
    fanfare/replica-count: {{ include "fanfare.replicaCount" . | quote }}
spec:
  {{- include "fanfare.replicas" . | nindent 2 }}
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
        {{- range $name, $value := omit (.Values.podLabels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
        {{ quote $name }}: {{ include "fanfare.text" $value | quote }}
        {{- end }}
      annotations: {{ include "fanfare.annotations" .Values.podAnnotations }}
    spec:
      # The server exits within 20 seconds after the drain delay. Add a 5-second margin.
      terminationGracePeriodSeconds: {{ add .Values.drainDelaySeconds 25 }}
      {{- if or $account.create $account.name }}
      {{- $name := $account.name | default (include "fanfare.name" .) | quote }}
      serviceAccountName: {{ $name }}
      # Unless Helm also manages this deprecated alias, Kubernetes restores a removed name from it.
      serviceAccount: {{ $name }}
      {{- end }}
      automountServiceAccountToken: {{ $account.automount | default false }}
      # Service links would add FANFARE_* environment variables, and the server uses that prefix
      # for its own settings.
      enableServiceLinks: false
      securityContext:
        {{- $defaults := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
        {{- mergeOverwrite $defaults $podSecurity | toYaml | nindent 8 }}
      {{- pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "initContainers" | toYaml | nindent 6 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        - {{ toJson . }}
        {{- else }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "fanfare.selector" . | nindent 14 }}
        {{- end }}
      containers:
        - name: fanfare
          image: "{{ required "image.repository is required" .Values.image.repository }}:{{ include "fanfare.text" (.Values.image.tag | default .Chart.AppVersion) }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # Lets "kubectl describe pod" show why the server refused to start.
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - serve
            - --grpc=0.0.0.0:7420
            - --http=0.0.0.0:7480
            - --metrics-addr=0.0.0.0:7490
            - --drain-delay={{ .Values.drainDelaySeconds }}s
            {{- if $sqlite }}
            - --store=sqlite:/var/lib/fanfare/fanfare.db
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
            - {{ printf "--%s=%s" $name (include "fanfare.text" .) | quote }}
            {{- end }}
            {{- end }}
          {{- if not $sqlite }}
          envFrom:
            - configMapRef: { name: {{ include "fanfare.name" . }}-replicas }
          {{- end }}
          env:
            {{- if $sqlite }}
            - { name: SQLITE_TMPDIR, value: /var/lib/fanfare }
            {{- else }}
            {{- $secret := required "postgres.secretName is required" .Values.postgres.secretName | include "fanfare.text" | quote }}
            - name: FANFARE_STORE
              valueFrom:
                secretKeyRef: { name: {{ $secret }}, key: url }
            - name: FANFARE_LISTEN_STORE
              valueFrom:
                secretKeyRef: { name: {{ $secret }}, key: listen-url, optional: true }
            {{- with .Values.postgres.connectionsPerReplica }}
            - { name: FANFARE_STORE_CONNECTIONS, value: {{ quote . }} }
            {{- end }}
            {{- end }}
            {{- with include "fanfare.goMemoryLimit" .Values }}
            - { name: GOMEMLIMIT, value: {{ quote . }} }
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
            {{- $defaults := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
            {{- /* Kubernetes takes only the user from the image, and would run the server in group 0. */}}
            {{- if not (hasKey $podSecurity "runAsGroup") }}
            {{- $_ := set $defaults "runAsGroup" 65532 }}
            {{- end }}
            {{- mergeOverwrite $defaults (.Values.securityContext | default dict) | toYaml | nindent 12 }}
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
        {{- range .Values.extraContainers }}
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
          secret: { secretName: {{ include "fanfare.text" $secret | quote }} }
        {{- end }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
