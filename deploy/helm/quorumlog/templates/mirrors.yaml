{{- if include "quorumlog.enabled" . }}
{{- /* A mirror exits once it is promoted. Its pod then idles, or Kubernetes would report a crash loop. */}}
{{- $script := `trap 'kill $!; wait; exit 0' TERM; quorumlog mirror run "$@" & wait $! || exit; sleep infinity & wait` }}
{{- range $key, $mirror := .Values.mirrors }}
{{- if $mirror }}
{{- $pod := include "quorumlog.adminPod" (concat (list $ "sh" "-c" $script "mirror" $key "--from" $mirror.from) ($mirror.args | default list)) | fromYaml }}
---
{{ include "quorumlog.program" (list $ (print "mirror-" $key) $mirror $pod) }}
{{- end }}
{{- end }}
{{- end }}
