{{/*
Fails an upgrade that would stop a node while another is down: any two may be the majority of a partition.
A StatefulSet replaces its pods from the last to the first, and looks neither at the disruption budget nor at the pods
whose turn has not come. Takes (list $ STATEFULSET RESTARTS).
*/}}
{{- define "quorumlog.checkQuorum" }}
{{- $root := first . }}
{{- $set := index . 1 }}
{{- $restarts := last . }}
{{- $staying := min $set.spec.replicas $root.Values.replicas }}
{{- $up := list }}
{{- $down := list }}
{{- $undrained := list }}
{{- range until (int $set.spec.replicas) }}
  {{- $name := printf "%s-%d" $set.metadata.name (add1 .) }}
  {{- $pod := lookup "v1" "Pod" $root.Release.Namespace $name }}
  {{- $ready := false }}
  {{- range dig "status" "conditions" list $pod }}
    {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}{{ $ready = true }}{{ end }}
  {{- end }}
  {{- if lt . $staying }}
    {{- if $ready }}{{ $up = append $up $name }}{{ else }}{{ $down = append $down $name }}{{ end }}
  {{- else if and $ready (not $root.Values.drainOnScaleDown) }}
    {{- $undrained = append $undrained $name }}
  {{- end }}
{{- end }}
{{- $override := printf "To accept an outage, add --set forceRevision=%d" $root.Release.Revision }}
{{- if ne (int $root.Values.forceRevision) $root.Release.Revision }}
  {{- if and $undrained (or $restarts $down (gt (len $undrained) 1) (eq $staying 1)) }}
    {{- fail (printf "this upgrade could cost the quorum: it stops %s without a drain. Set drainOnScaleDown=true, or first run `quorumlog cluster drain` and `quorumlog cluster remove`. %s" (join ", " $undrained) $override) }}
  {{- end }}
  {{- /* The last pod is replaced first, and a cluster without a ready pod may need this upgrade to recover. */}}
  {{- if and $restarts $up (without $down (printf "%s-%d" $set.metadata.name $staying)) }}
    {{- fail (printf "this upgrade could cost the quorum: it restarts the nodes, and these are not ready: %s. Bring them back first; `quorumlog doctor` says how. %s" (join ", " $down) $override) }}
  {{- end }}
{{- end }}
{{- end }}
