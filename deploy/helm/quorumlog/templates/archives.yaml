{{- if include "quorumlog.enabled" . }}
{{- range $key, $archive := .Values.archives }}
{{- if $archive }}
{{- if not (or $archive.secret $archive.serviceAccountName $archive.env) }}
{{- fail (printf "an archive needs credentials: set archives.%s.secret or archives.%s.serviceAccountName" $key $key) }}
{{- end }}
{{- $command := concat (list "quorumlog" "archive" "run" $archive.url) $archive.topics ($archive.args | default list) }}
{{- $pod := include "quorumlog.adminPod" (prepend $command $) | fromYaml }}
{{- with $archive.secret }}{{ $_ := set (first $pod.containers) "envFrom" (list (dict "secretRef" (dict "name" .))) }}{{ end }}
{{- with $archive.serviceAccountName }}{{ $_ := set $pod "serviceAccountName" . }}{{ end }}
---
{{ include "quorumlog.program" (list $ (print "archive-" $key) $archive $pod) }}
{{- end }}
{{- end }}
{{- end }}
