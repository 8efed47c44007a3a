{{- /*
Checks that run before an upgrade changes anything. Helm reports little more than the name of a failed Job, so each
check is a Job that is named after its condition.

- pod-can-start: a pod can be scheduled, and can get the new image and its secrets.
- settings-ok: the new image accepts the new settings.
- nodes-in-sync: with the Parallel policy, a rolling update can stop a healthy pod while another one is down, which
  costs the quorum.

A rollback is not checked, because it must work while a pod is broken.
*/ -}}
{{- if .Values.upgradeCheck -}}
{{- $name := include "millrace.name" . -}}
{{- $checks := list "pod-can-start" "settings-ok" -}}
{{- if gt (int .Values.replicas) 1 }}{{ $checks = append $checks "nodes-in-sync" }}{{ end -}}
{{- $startSeconds := int (.Values.upgradeCheckStartSeconds | default 45) -}}
{{- $address := printf "%s-headless:8090" $name -}}
{{- range $index, $check := $checks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $check }}
  labels: {{- include "millrace.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "{{ $index }}"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ add $startSeconds (ternary 0 70 (eq $check "pod-can-start")) }}
  template:
    spec:
      {{- include "millrace.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: check
          {{- include "millrace.image" $ | nindent 10 }}
          {{- if eq $check "pod-can-start" }}
          args: [--version]
          {{- else if eq $check "settings-ok" }}
          args:
            - serve
            - --check-config
            {{- include "millrace.flags" $ | trim | nindent 12 }}
          {{- else }}
          args: [health, "{{ $address }}", --check=caught-up, --wait=60s]
          {{- end }}
          {{- include "millrace.environment" $ | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            {{- with dig "limits" "memory" "" $.Values.resources }}
            # The settings must fit into the memory of a node.
            limits: {memory: {{ toJson . }}}
            {{- end }}
          volumeMounts: {{- include "millrace.fileMounts" $ | nindent 12 }}
      volumes: {{- include "millrace.fileVolumes" $ | nindent 8 }}
{{- end }}
{{- end }}
