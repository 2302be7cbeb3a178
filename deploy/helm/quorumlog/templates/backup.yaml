{{- if include "quorumlog.enabled" . }}
{{- /* `helm upgrade --reuse-values` from an older chart has neither this value nor its defaults. */}}
{{- $backup := .Values.backup | default dict }}
{{- if $backup.url }}
{{- if not (or $backup.secret $backup.serviceAccountName $backup.env) }}
{{- fail "backups need credentials: set backup.secret or backup.serviceAccountName" }}
{{- end }}
{{- $pod := include "quorumlog.adminPod" (list . "quorumlog" "backup" "create" $backup.url "--verify" "--keep" (int ($backup.keep | default 7)) "--warn-after" ($backup.warnAfter | default "26h")) | fromYaml }}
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
  schedule: {{ $backup.schedule | default "0 3 * * *" | quote }}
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
