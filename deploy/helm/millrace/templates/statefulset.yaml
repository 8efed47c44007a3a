{{- include "millrace.validate" . -}}
{{- $name := include "millrace.name" . -}}
{{- $scheme := include "millrace.scheme" . | upper -}}
{{- $selector := include "millrace.selector" . | fromYaml | toJson -}}
{{- $isCluster := gt (int .Values.replicas) 1 -}}
{{- $drives := until (include "millrace.drivesCount" . | int) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "millrace.labels" . | nindent 4 }}
  annotations:
    millrace/replicas-value: {{ int .Values.replicas | quote }}
spec:
  replicas: {{ include "millrace.replicas" . }}
  serviceName: {{ $name }}-headless
  # No node is ready without a quorum, so the pods must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Gives leadership and clients time to return to a restarted node before the next one stops.
  minReadySeconds: 10
  # A surplus pod that is killed before it is empty may have replicas that a group needs for its quorum.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      labels: {{ toJson (merge (include "millrace.selector" . | fromYaml) .Values.podLabels) }}
      annotations: {{ toJson (merge (dict "kubectl.kubernetes.io/default-container" "millrace") .Values.podAnnotations) }}
    spec:
      {{- include "millrace.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      # The preStop hook of a cluster reads the scale of this StatefulSet.
      automountServiceAccountToken: {{ $isCluster }}
      # A graceful shutdown takes 20 s if clients do not disconnect. A surplus pod first moves its replicas.
      terminationGracePeriodSeconds: {{ ternary (int (.Values.scaleDownSecondsMax | default 21600)) 60 $isCluster }}
      {{- if $isCluster }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.spread "required") }}
          labelSelector: {matchLabels: {{ $selector }}}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {{ $selector }}}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {{ $selector }}}
          {{- end }}
      {{- end }}
      {{- if $drives }}
      # The server labels no new drive itself. This command changes nothing once the drives have their labels.
      initContainers:
        - name: label-drives
          {{- include "millrace.image" . | nindent 10 }}
          args:
            - drive
            - add
            - --if-new
            {{- include "millrace.flags" . | trim | nindent 12 }}
          {{- include "millrace.environment" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts: {{- include "millrace.nodeMounts" . | nindent 12 }}
      {{- end }}
      containers:
        - name: millrace
          {{- include "millrace.image" . | nindent 10 }}
          args:
            - serve
            {{- include "millrace.flags" . | trim | nindent 12 }}
          {{- include "millrace.environment" . | nindent 10 }}
          ports:
            - {name: client, containerPort: 8080}
            - {name: kafka, containerPort: 9092}
            - {name: kafka-external, containerPort: 9094}
            - {name: monitoring, containerPort: 8090}
            - {name: peer, containerPort: 7070}
          # A pod is not ready before this probe has passed once, so a rolling update waits for the catch-up. A restart
          # would not speed up a recovery or a catch-up, so the probe practically never gives up.
          startupProbe:
            httpGet: {path: "/caughtupz?scope=node", port: monitoring, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1000000
          readinessProbe:
            httpGet: {path: /readyz, port: monitoring, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 2
          # This probe passes without a quorum, so an outage of other nodes does not restart this one.
          livenessProbe:
            httpGet: {path: /livez, port: monitoring, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # A process that hangs must not get the long grace period of the pod.
            terminationGracePeriodSeconds: 60
          lifecycle:
            # The Service needs a moment to stop sending new connections to a terminating pod.
            {{- if $isCluster }}
            # After scaling down, a surplus pod then leaves the cluster, and waits until it has no replicas.
            preStop: {exec: {command: [sh, -c, "sleep 3; exec millrace cluster leave --if-scaled-down"]}}
            {{- else }}
            preStop: {exec: {command: [sleep, "3"]}}
            {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts: {{- include "millrace.nodeMounts" . | nindent 12 }}
      volumes: {{- include "millrace.fileVolumes" . | nindent 8 }}
  volumeClaimTemplates:
    {{- include "millrace.claim" (merge (dict "name" "data") .Values.persistence) | nindent 4 }}
    {{- range $drives }}
    {{- include "millrace.claim" (merge (dict "name" (printf "drive-%d" .)) $.Values.persistence.drives) | nindent 4 }}
    {{- end }}
