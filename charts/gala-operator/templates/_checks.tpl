{{/* Settings that the operator refuses at its start, and that values.schema.json cannot express or explain. An upgrade
stops the running operator first, so they must be refused here. */}}
{{- define "gala-operator.checkSettings" -}}
{{- /* The schema's bounds do not apply to the strings that `--set` makes of fractions. Unset = the operator's default. */}}
{{- $seconds := dict }}
{{- range list
  (list "controller" "resyncSeconds" 1.0 86400.0 300.0)
  (list "controller" "pollSeconds" 0.1 86400.0 10.0)
  (list "controller" "statusSeconds" 0.0 86400.0 10.0)
  (list "controller" "restartSeconds" 0.0 86400.0 10.0)
  (list "controller" "restartSecondsMax" 0.0 86400.0 300.0)
  (list "leaderElection" "leaseSeconds" 3.0 600.0 15.0)
}}
{{- $value := dig (index . 1) (index . 4) (index $.Values (index . 0)) | float64 }}
{{- if or (lt $value (index . 2)) (gt $value (index . 3)) }}
{{- fail (printf "%s.%s must be from %v to %v, got %v" (index . 0) (index . 1) (index . 2) (index . 3) $value) }}
{{- end }}
{{- $_ := set $seconds (index . 1) $value }}
{{- end }}
{{- if lt $seconds.restartSecondsMax $seconds.restartSeconds }}
{{- fail "controller.restartSecondsMax must be at least controller.restartSeconds" }}
{{- end }}
{{- if eq (toString (get (.Values.security | default dict) "requireToken")) "false" }}
{{- fail "security.requireToken cannot be false: a run's files always need its token. Remove the value, or pass --set security.requireToken=true, which --reuse-values from 0.8.0 needs once" }}
{{- end }}
{{- $gang := .Values.gangScheduling | default dict }}
{{- if and $gang.volcano (eq (toString $gang.volcano) (toString $gang.coscheduling)) }}
{{- fail (printf "gangScheduling.volcano must differ from gangScheduling.coscheduling, got %s for both" $gang.volcano) }}
{{- end }}
{{- $defaults := .Values.runDefaults | default dict }}
{{- if gt (len (toJson $defaults)) 131000 }}
{{- fail "runDefaults must have at most 131,000 bytes, to fit into an environment variable; shorten its annotations" }}
{{- end }}
{{- range $index, $each := $defaults.tolerations }}
{{- $exists := eq (toString .operator) "Exists" }}
{{- if and $exists .value }}
{{- fail (printf "runDefaults.tolerations[%d].value must be unset when operator is Exists" $index) }}
{{- else if not (or $exists .key) }}
{{- fail (printf "runDefaults.tolerations[%d].key must be set unless operator is Exists" $index) }}
{{- else if and (not (kindIs "invalid" .tolerationSeconds)) (ne (toString .effect) "NoExecute") }}
{{- fail (printf "runDefaults.tolerations[%d].tolerationSeconds must be unset unless effect is NoExecute" $index) }}
{{- end }}
{{- end }}
{{- end }}
