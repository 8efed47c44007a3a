{{- if .Values.networkPolicy -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "millrace.name" . }}
  labels: {{- include "millrace.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "millrace.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8080}, {port: 8090}, {port: 9092}, {port: 9094}]
    - ports: [{port: 7070}]
      from:
        - podSelector:
            matchLabels: {{- include "millrace.selector" . | nindent 14 }}
{{- end }}
