{{/* The name of the resources. It leaves room for suffixes and for the revision hash in the labels of a pod. */}}
{{- define "millrace.name" -}}
{{- $name := ternary .Release.Name (printf "%s-millrace" .Release.Name) (contains "millrace" .Release.Name) -}}
{{- if gt (len $name) 49 }}{{ fail "the release name is too long: use at most 40 characters" }}{{ end -}}
{{- $name -}}
{{- end }}

{{- define "millrace.selector" -}}
app.kubernetes.io/name: millrace
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "millrace.labels" -}}
{{ include "millrace.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The number of pods. If the value has not changed, an upgrade keeps the result of `kubectl scale`. */}}
{{- define "millrace.replicas" -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "millrace.name" .) -}}
{{- $wanted := int .Values.replicas -}}
{{- $scaled := int (dig "spec" "replicas" 0 $current) -}}
{{- $isUnchanged := eq $wanted (int (dig "metadata" "annotations" "millrace/replicas-value" 0 $current)) -}}
{{- ternary $scaled $wanted (and $isUnchanged (ge $wanted 3) (ge $scaled 3)) -}}
{{- end }}

{{- define "millrace.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{/* The fields that the pods of the nodes and of the upgrade check share. */}}
{{- define "millrace.pod" -}}
{{- /* Otherwise, a Service named millrace-... would set variables that look like settings. */ -}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{- define "millrace.secretName" -}}
{{ .Values.existingSecret | default (include "millrace.name" .) }}
{{- end }}

{{- define "millrace.scheme" -}}
{{ if .Values.tlsSecret }}https{{ else }}http{{ end }}
{{- end }}

{{/* The DNS domain of the pods. The cluster records its members by these names, so they must never change. */}}
{{- define "millrace.podDomain" -}}
{{ include "millrace.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The ports for clients, as a Service lists them. */}}
{{- define "millrace.clientPorts" -}}
- {name: {{ include "millrace.scheme" . }}, port: 8080, targetPort: client, appProtocol: tcp}
{{- if .Values.kafka.enabled }}
- {name: kafka, port: 9092, targetPort: kafka, appProtocol: tcp}
{{- end }}
{{- end }}

{{/* The values of the external Kafka listener in JSON, or no values if it is disabled. */}}
{{- define "millrace.external" -}}
{{- $external := .Values.kafka.external | default dict -}}
{{ ternary $external dict (and .Values.kafka.enabled (not (empty $external.advertise))) | toJson }}
{{- end }}

{{/* The Secrets with certificates in JSON, by the names of their directories in /etc/millrace. */}}
{{- define "millrace.certificateSecrets" -}}
{{- $external := include "millrace.external" . | fromJson -}}
{{- $secrets := dict "tls" .Values.tlsSecret "client-ca" .Values.clientCASecret -}}
{{- $_ := set $secrets "external-tls" $external.tlsSecret -}}
{{- $_ = set $secrets "external-client-ca" $external.clientCASecret -}}
{{ toJson $secrets }}
{{- end }}

{{/* The selector of a Service that leads to any node. */}}
{{- define "millrace.anyNode" -}}
{{ include "millrace.selector" . }}
{{- if eq (int .Values.replicas) 1 }}
# After `kubectl scale`, the other pods of a single server would be separate servers without its data.
statefulset.kubernetes.io/pod-name: {{ include "millrace.name" . }}-0
{{- end }}
{{- end }}

{{/* The number of drives of a node. */}}
{{- define "millrace.drivesCount" -}}
{{ dig "drives" "count" 0 .Values.persistence | int }}
{{- end }}

{{/* The mounts of a node's container. */}}
{{- define "millrace.nodeMounts" -}}
- {name: data, mountPath: /var/lib/millrace}
{{- range until (include "millrace.drivesCount" . | int) }}
- {name: drive-{{ . }}, mountPath: /mnt/millrace/{{ . }}}
{{- end }}
{{ include "millrace.fileMounts" . }}
{{- end }}

{{/* The claim template of a volume with a `name`, a `size` and a `storageClass`. */}}
{{- define "millrace.claim" -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    name: {{ .name }}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with .storageClass }}
    storageClassName: {{ . | quote }}
    {{- end }}
    resources:
      requests: {storage: {{ required "persistence.drives.size is not set" .size }}}
{{- end }}

{{/*
The settings that can contain a password, in JSON. They become variables, because every user of a machine can read the
arguments of its processes. The others stay flags, for which every misspelling is an error.
*/}}
{{- define "millrace.privateSettings" -}}
{{- $private := pick .Values.settings "schema-registry-url" "tier" "tier-express" -}}
{{- range $name, $value := .Values.settings -}}
  {{- if regexMatch "://.*@" (toString $value) }}{{ $_ := set $private $name $value }}{{ end -}}
{{- end -}}
{{ toJson $private }}
{{- end }}

{{/* The flags of `millrace serve`. */}}
{{- define "millrace.flags" -}}
{{- $bind := .Values.bindAddress -}}
{{- $domain := include "millrace.podDomain" . -}}
{{- $size := .Values.persistence.size -}}
{{- $sizeMiB := mul (regexFind "[0-9]+" $size) (ternary 1048576 1024 (hasSuffix "Ti" $size)) -}}
{{- $flags := dict "auth" "required" "root-token-file" "/etc/millrace/secret/root-token" -}}
{{- $_ := "" -}}
{{- if eq (include "millrace.drivesCount" .) "0" -}}
  {{- $_ = set $flags "log-bytes-max" (printf "%dMiB" (div (mul $sizeMiB 3) 4)) -}}
{{- else if gt (int .Values.replicas) 1 -}}
  {{- /* A pod never starts with a volume that is not mounted, so a blank one is a replacement. */ -}}
  {{- $_ = set $flags "replace-blank-drives" true -}}
{{- end -}}
{{- if .Values.tlsSecret -}}
  {{- $_ = set $flags "tls-cert" "/etc/millrace/tls/tls.crt" -}}
  {{- $_ = set $flags "tls-key" "/etc/millrace/tls/tls.key" -}}
{{- else -}}
  {{- $_ = set $flags "insecure" true -}}
{{- end -}}
{{- if .Values.clientCASecret -}}
  {{- $_ = set $flags "tls-client-ca" "/etc/millrace/client-ca/ca.crt" -}}
{{- end -}}
{{- with include "millrace.external" . | fromJson -}}
  {{- $options := list "name=external" (printf "listen=%s:9094" $bind) (printf "advertise=%s" .advertise) -}}
  {{- if .tlsSecret -}}
    {{- $options = append $options "tls-cert=/etc/millrace/external-tls/tls.crt" -}}
    {{- $options = append $options "tls-key=/etc/millrace/external-tls/tls.key" -}}
  {{- end -}}
  {{- if .clientCASecret -}}
    {{- $options = append $options "tls-client-ca=/etc/millrace/external-client-ca/ca.crt" -}}
  {{- end -}}
  {{- if .auth -}}
    {{- $options = append $options (printf "auth=%s" (join "+" .auth)) -}}
  {{- end -}}
  {{- $_ = set $flags "kafka-listeners" (join "," $options) -}}
{{- end -}}
{{- if .Values.kafka.enabled -}}
  {{- /* After a restart, a name leads to the old pod until DNS caches expire. TLS clients need one anyway. */ -}}
  {{- $needsName := or (not (empty .Values.tlsSecret)) (hasPrefix "[" $bind) -}}
  {{- $host := ternary (printf "$(POD_NAME).%s" $domain) "$(POD_IP)" $needsName -}}
  {{- $advertise := .Values.kafka.advertise | default (printf "%s:9092" $host) -}}
  {{- $_ = set $flags "kafka-listen" (printf "%s:9092" $bind) -}}
  {{- $_ = set $flags "kafka-advertise" $advertise -}}
{{- end -}}
{{- if gt (int .Values.replicas) 1 -}}
  {{- /* The list does not depend on the number of pods, so that scaling restarts none of them. */ -}}
  {{- $peers := list -}}
  {{- range until 3 -}}
    {{- $peers = append $peers (printf "%s-%d.%s:7070" (include "millrace.name" $) . $domain) -}}
  {{- end -}}
  {{- $_ = set $flags "peer-listen" (printf "%s:7070" $bind) -}}
  {{- $_ = set $flags "peer-advertise" (printf "$(POD_NAME).%s:7070" $domain) -}}
  {{- $_ = set $flags "join" (join "," $peers) -}}
{{- end -}}
{{- range $name, $value := .Values.settings -}}
  {{- /* Helm reads numbers as floats, and would print large ones with an exponent. */ -}}
  {{- $_ = set $flags $name (ternary (int64 $value) $value (kindIs "float64" $value)) -}}
{{- end -}}
{{- range include "millrace.privateSettings" . | fromJson | keys -}}
  {{- $_ = unset $flags . -}}
{{- end -}}
{{- range $name, $value := $flags }}
- {{ printf "--%s=%v" $name $value | quote }}
{{- end }}
{{- end }}

{{/* The variables of `millrace serve`. */}}
{{- define "millrace.environment" -}}
# Commands that run with `kubectl exec` read these variables too.
env:
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: POD_IP
    valueFrom: {fieldRef: {fieldPath: status.podIP}}
  - {name: MILLRACE_DATA, value: /var/lib/millrace/data}
  {{- with until (include "millrace.drivesCount" . | int) }}
  - {name: MILLRACE_DRIVES, value: "/mnt/millrace/{{ join ",/mnt/millrace/" . }}"}
  {{- end }}
  - {name: MILLRACE_LISTEN, value: "{{ .Values.bindAddress }}:8080"}
  - {name: MILLRACE_MONITORING_LISTEN, value: "{{ .Values.bindAddress }}:8090"}
  {{- /* A limit is also the default request. Without either, the value would be 0, which the server rejects. */}}
  {{- if or ((.Values.resources).requests).cpu ((.Values.resources).limits).cpu }}
  - name: MILLRACE_WORKERS
    valueFrom: {resourceFieldRef: {resource: requests.cpu}}
  {{- end }}
  {{- if gt (int .Values.replicas) 1 }}
  - {name: MILLRACE_JOIN_SECRET_FILE, value: /etc/millrace/secret/join-secret}
  # Kubernetes 1.35 copies this label from the machine to the pod. Before that, the zone is empty.
  - name: MILLRACE_ZONE
    valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
  {{- end }}
  {{- range $name, $value := include "millrace.privateSettings" . | fromJson }}
  - {name: MILLRACE_{{ $name | upper | replace "-" "_" }}, value: {{ toString $value | quote }}}
  {{- end }}
{{- with .Values.environmentSecret }}
envFrom:
  - secretRef: {name: {{ . | quote }}}
{{- end }}
{{- end }}

{{/* The volumes with the files that the settings can name, and their mounts. */}}
{{- define "millrace.fileVolumes" -}}
- name: secret
  secret: {secretName: {{ include "millrace.secretName" . | quote }}, defaultMode: 0440}
{{- range $name, $secret := include "millrace.certificateSecrets" . | fromJson }}
{{- with $secret }}
- name: {{ $name }}
  secret: {secretName: {{ . | quote }}, defaultMode: 0440}
{{- end }}
{{- end }}
{{- range .Values.extraVolumes }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "millrace.fileMounts" -}}
- {name: secret, mountPath: /etc/millrace/secret, readOnly: true}
{{- range $name, $secret := include "millrace.certificateSecrets" . | fromJson }}
{{- if $secret }}
- {name: {{ $name }}, mountPath: /etc/millrace/{{ $name }}, readOnly: true}
{{- end }}
{{- end }}
{{- range .Values.extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Rejects values that would produce a broken or unsafe release. */}}
{{- define "millrace.validate" -}}
{{- $addresses := list "listen" "peer-listen" "peer-advertise" "kafka-listen" "kafka-advertise" "kafka-listeners" -}}
{{- range concat $addresses (list "monitoring-listen" "join" "tls-client-ca" "data" "drives" "root-token") -}}
  {{- if hasKey $.Values.settings . -}}
    {{- fail (printf "settings.%s is managed by the chart: remove it, and see values.yaml for alternatives" .) -}}
  {{- end -}}
{{- end -}}
{{- if hasKey .Values.settings "replication-factor" -}}
  {{- fail "settings.replication-factor is not supported: run `millrace cluster set replication-factor` instead" -}}
{{- end -}}
{{- if and .Values.clientCASecret (not .Values.tlsSecret) -}}
  {{- fail "clientCASecret requires tlsSecret" -}}
{{- end -}}
{{- if not (or .Values.tlsSecret .Values.plaintext) -}}
  {{- $hint := "or plaintext=true to send tokens and records unencrypted, as charts before 0.9.0 did without it" -}}
  {{- fail (printf "client traffic needs TLS: set tlsSecret, %s" $hint) -}}
{{- end -}}
{{- $isCluster := gt (int .Values.replicas) 1 -}}
{{- if and $isCluster (hasKey .Values.settings "advertise") -}}
  {{- if not (regexMatch "^off$|POD_(NAME|IP)" (toString .Values.settings.advertise)) -}}
    {{- fail "settings.advertise must contain $(POD_NAME) or be the string \"off\", because it names one node" -}}
  {{- end -}}
{{- end -}}
{{- if and $isCluster .Values.kafka.advertise (not (contains "$(POD_NAME)" .Values.kafka.advertise)) -}}
  {{- fail "kafka.advertise must contain $(POD_NAME), because Kafka clients connect to each node directly" -}}
{{- end -}}
{{- with include "millrace.external" . | fromJson -}}
  {{- if and $isCluster (not (contains "$(POD_NAME)" .advertise)) -}}
    {{- fail "kafka.external.advertise must contain $(POD_NAME), because Kafka clients connect to each node" -}}
  {{- end -}}
  {{- if and .clientCASecret (not .tlsSecret) (not $.Values.tlsSecret) -}}
    {{- fail "kafka.external.clientCASecret requires kafka.external.tlsSecret or tlsSecret" -}}
  {{- end -}}
{{- else -}}
  {{- if and .Values.kafka.enabled (compact (values (.Values.kafka.external | default dict))) -}}
    {{- fail "the other values in kafka.external have no effect without kafka.external.advertise" -}}
  {{- end -}}
{{- end -}}
{{- $monitor := .Values.serviceMonitor -}}
{{- if and $monitor.enabled (not $monitor.tokenSecret) (not (get .Values.settings "metrics-no-auth")) -}}
  {{- fail "/metrics needs a token: set serviceMonitor.tokenSecret, or settings.metrics-no-auth=true" -}}
{{- end -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "millrace.name" .) -}}
{{- if and $current (not $isCluster) (contains "--peer-listen" (toJson $current.spec.template)) -}}
  {{- fail "replicas cannot go back to 1, because one node of a cluster has no quorum" -}}
{{- end -}}
{{- end }}
