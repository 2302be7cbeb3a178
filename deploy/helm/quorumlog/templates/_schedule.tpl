{{/* The numbers that one cron field selects, as a JSON object. Takes the field, its lowest and its highest value. */}}
{{- define "quorumlog.cronValues" }}
{{- $values := dict }}
{{- range splitList "," (first .) }}
  {{- $parts := splitList "/" . }}
  {{- $bounds := splitList "-" (regexReplaceAll `[*?]` (first $parts) (join "-" (rest $))) }}
  {{- $step := 1 }}
  {{- if rest $parts }}{{ $step = atoi (last $parts) }}{{ $bounds = slice (append $bounds (last $)) 0 2 }}{{ end }}
  {{- range untilStep (atoi (first $bounds)) (last $bounds | atoi | min (last $) | add1 | int) $step }}
    {{- $_ := set $values (toString .) true }}
  {{- end }}
{{- end }}
{{- toJson $values }}
{{- end }}

{{/* The longest gap of a cron schedule in whole days, plus two hours for the job. */}}
{{- define "quorumlog.warnAfter" }}
{{- $text := lower (trim .) }}
{{- $text = get (dict "@weekly" "* * 0" "@monthly" "1 * *" "@yearly" "1 1 *" "@annually" "1 1 *") $text | default $text }}
{{- if hasPrefix "@every " $text }}
{{- printf "%dh" (add 2 (max 24 (div (dateModify (trimPrefix "@every " $text) (toDate "2006 MST" "1970 UTC")).Unix 3600))) }}
{{- else }}
{{- range list "sun mon tue wed thu fri sat" "_ jan feb mar apr may jun jul aug sep oct nov dec" }}
  {{- range $number, $name := splitList " " . }}{{ $text = replace $name (toString $number) $text }}{{ end }}
{{- end }}
{{- $fields := regexFindAll `\S+` (print "* * * " (regexReplaceAll `^@.*` $text "")) -1 | reverse }}
{{- $weekdays := include "quorumlog.cronValues" (list (index $fields 0) "0" "6") | fromJson }}
{{- $months := include "quorumlog.cronValues" (list (index $fields 1) "1" "12") | fromJson }}
{{- $days := include "quorumlog.cronValues" (list (index $fields 2) "1" "31") | fromJson }}
{{- /* If both kinds of day are restricted, cron runs on either. */}}
{{- $either := not (regexMatch `(^|,)[*?](/1)?(,|$)` (print (index $fields 0) "," (index $fields 2))) }}
{{- $start := toDate "2006 MST" "2000 UTC" }}
{{- $previous := 0 }}
{{- $gap := 1 }}
{{- range until 2200 }}
  {{- $date := $start.AddDate 0 0 . }}
  {{- $day := hasKey $days (toString $date.Day) }}
  {{- $weekday := hasKey $weekdays (printf "%d" $date.Weekday) }}
  {{- if and (hasKey $months (printf "%d" $date.Month)) (ternary (or $day $weekday) (and $day $weekday) $either) }}
    {{- $gap = max $gap (sub . $previous) }}
    {{- $previous = . }}
  {{- end }}
{{- end }}
{{- printf "%dh" (add 2 (mul 24 $gap)) }}
{{- end }}
{{- end }}
