{{- if include "quorumlog.enabled" . }}
{{- /* `helm upgrade --reuse-values` from an older chart has neither this value nor its defaults. */}}
{{- $backup := .Values.backup | default dict }}
{{- if $backup.url }}
{{- if not (or $backup.secret $backup.serviceAccountName $backup.env) }}
{{- fail "backups need credentials: set backup.secret or backup.serviceAccountName" }}
{{- end }}
{{- $schedule := $backup.schedule | default "0 3 * * *" }}
{{- $warnAfter := $backup.warnAfter }}
{{- if not $warnAfter }}{{ $warnAfter = include "quorumlog.warnAfter" $schedule }}{{ end }}
{{- $keep := int ($backup.keep | default 7) }}
{{- $options := list "--verify" "--keep" $keep "--warn-after" $warnAfter }}
{{- /* Existing values may pin an image that lacks the newer options. */}}
{{- if regexMatch `^v?0\.3\b` (toString .Values.image.tag) }}{{ $options = list "--keep" $keep }}{{ end }}
{{- $pod := include "quorumlog.adminPod" (concat (list . "quorumlog" "backup" "create" $backup.url) $options) | fromYaml }}
{{- $container := first $pod.containers }}
{{- $_ := set $pod "restartPolicy" "Never" }}
{{- $_ = set $container "env" (concat $container.env ($backup.env | default list)) }}
{{- with $backup.resources }}{{ $_ = set $container "resources" . }}{{ end }}
{{- with $backup.secret }}{{ $_ = set $container "envFrom" (list (dict "secretRef" (dict "name" .))) }}{{ end }}
{{- with $backup.serviceAccountName }}{{ $_ = set $pod "serviceAccountName" . }}{{ end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # A CronJob's name has at most 52 characters.
  name: {{ include "quorumlog.name" . | trunc 45 | trimSuffix "-" }}-backup
  labels:
    {{- include "quorumlog.labels" . | nindent 4 }}
    app.kubernetes.io/component: backup
spec:
  schedule: {{ quote $schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The pauses between these attempts outlast the lock of a pod that was killed.
      backoffLimit: 5
      template:
        metadata:
          labels:
            {{- include "quorumlog.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec: {{- toYaml $pod | nindent 10 }}
{{- end }}
{{- end }}
