{{- $name := include "millrace.name" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "millrace.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "millrace.anyNode" . | nindent 4 }}
  ports: {{- include "millrace.clientPorts" . | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  labels:
    {{- include "millrace.labels" . | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # The nodes must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {{- include "millrace.selector" . | nindent 4 }}
  ports:
    {{- include "millrace.clientPorts" . | nindent 4 }}
    - {name: monitoring, port: 8090, targetPort: monitoring, appProtocol: tcp}
    - {name: peer, port: 7070, targetPort: peer, appProtocol: tcp}
{{- if and .Values.kafka.enabled .Values.kafka.podServices.enabled }}
{{- $port := dict "name" "kafka" "port" 9092 "targetPort" "kafka" "appProtocol" "tcp" }}
{{- if include "millrace.external" . | fromJson }}
{{- $port = merge (dict "port" 9094 "targetPort" "kafka-external") $port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-external
  labels: {{- include "millrace.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.kafka.podServices.annotations | replace "$(POD_NAME)" (printf "%s-external" $name) }}
spec:
  type: {{ .Values.kafka.podServices.type }}
  selector: {{- include "millrace.anyNode" . | nindent 4 }}
  ports: [{{ toJson $port }}]
{{- end }}
{{- range until (int (include "millrace.replicas" .)) }}
{{- $pod := printf "%s-%d" $name . }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "millrace.labels" $ | nindent 4 }}
  annotations: {{ toJson $.Values.kafka.podServices.annotations | replace "$(POD_NAME)" $pod }}
spec:
  type: {{ $.Values.kafka.podServices.type }}
  # A node can lead partitions before its pod is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports: [{{ toJson $port }}]
{{- end }}
{{- end }}
