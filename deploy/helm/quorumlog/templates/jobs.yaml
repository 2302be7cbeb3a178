{{- if include "quorumlog.enabled" . }}
{{- $name := include "quorumlog.name" . }}
{{- $host := printf "%s-{}.%s" $name (include "quorumlog.domain" .) }}
{{- $join := include "quorumlog.adminPod" (list . "python" "/scripts/members.py" "join" .Values.replicas $host) }}
# Founds the cluster, or adds new nodes. No hook: with --wait that would run once the pods are ready, which waits for it.
apiVersion: batch/v1
kind: Job
metadata:
  # A job cannot be changed, so each revision has another.
  name: {{ $name }}-join-{{ print .Release.Revision $join | sha256sum | trunc 8 }}
  labels:
    {{- include "quorumlog.labels" . | nindent 4 }}
    app.kubernetes.io/component: join
spec:
  backoffLimit: 20
  template:
    metadata:
      labels:
        {{- include "quorumlog.labels" . | nindent 8 }}
        app.kubernetes.io/component: join
    spec:
      restartPolicy: OnFailure
      {{- $join | nindent 6 }}
{{- if .Values.drainOnScaleDown }}
---
# Empties the nodes beyond `replicas` while their pods still run. If it fails, the StatefulSet is not touched.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-leave
  labels:
    {{- include "quorumlog.labels" . | nindent 4 }}
    app.kubernetes.io/component: leave
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "quorumlog.labels" . | nindent 8 }}
        app.kubernetes.io/component: leave
    spec:
      restartPolicy: Never
      {{- include "quorumlog.adminPod" (list . "python" "/scripts/members.py" "leave" .Values.replicas $host) | nindent 6 }}
{{- end }}
{{- end }}
