{{- $cache := (include "darter.config" . | fromYaml).cache }}
{{- if $cache.folders }}
{{- fail "config.cache.folders is for hosts: in the chart, config.cache.dir moves the folders too" }}
{{- end }}
{{- $condition := " *W( *!?= *W| +(not)?in *[(] *W( *, *W)* *[)]) *" | replace "W" "[A-Za-z0-9_./-]+" }}
{{- $schemes := "hf://, s3://, gs://, az:// or oci://" }}
{{- range $name, $entry := .Values.hold }}
{{- if and ($entry).unpack (not $.Values.unpack) }}
{{- fail (printf "hold.%s.unpack needs the value unpack" $name) }}
{{- end }}
{{- $source := toString ($entry).source }}
{{- if and (contains "://" $source) (not (regexMatch "^(hf|s3|gs|az|oci|https?)://[^/]" $source)) }}
{{- fail (printf "hold.%s.source must be an image, a URL, or begin with %s" $name $schemes) }}
{{- end }}
{{- if and (or ($entry).namespaces ($entry).folder) (not (contains "://" $source)) }}
{{- fail (printf "hold.%s: an image cannot be a folder, and a model begins with %s" $name $schemes) }}
{{- end }}
{{- if regexMatch "^(s3|gs|az)://.*([?*]|//|/[.][.]?(/|$))" $source }}
{{- fail (printf "hold.%s: a prefix has no wildcard, query, .. or //. Select files with include and exclude" $name) }}
{{- end }}
{{- if and (or ($entry).endpoint ($entry).metadata_service) (not (regexMatch "^(s3|gs|az)://" $source)) }}
{{- fail (printf "hold.%s: endpoint and metadata_service are for s3://, gs:// and az://" $name) }}
{{- end }}
{{- $nodes := toString (dig "nodes" "all" ($entry | default dict)) }}
{{- $isByNumber := regexMatch "^([1-9]|1[0-6])(,|$)" $nodes }}
{{- if not (regexMatch (printf "^(all|([1-9]|1[0-6]|%s)(,%s)*)$" $condition $condition) $nodes) }}
{{- fail (printf "hold.%s.nodes is %q: write all, a number up to 16, or conditions with =, !=, in and notin" $name $nodes) }}
{{- end }}
{{- if and $isByNumber (or $entry.unpack $entry.namespaces) }}
{{- fail (printf "hold.%s: unpack and namespaces are for the nodes that run the pods, so select those by their labels, and not by a number" $name) }}
{{- end }}
{{- $patterns := concat (($entry).include | default list) (($entry).exclude | default list) }}
{{- if gt (len $patterns) 256 }}
{{- fail (printf "hold.%s: include and exclude may have up to 256 patterns together" $name) }}
{{- end }}
{{- if and $patterns (not (regexMatch "^(hf|s3|gs|az|oci)://" $source)) }}
{{- fail (printf "hold.%s: include and exclude select the files of a model, which begins with %s" $name $schemes) }}
{{- end }}
{{- range $namespace := ($entry).namespaces }}
{{- $claim := dict "Values" $.Values "Capabilities" $.Capabilities "entry" $name "namespace" $namespace }}
{{- $path := print ($cache.dir | default "/var/lib/darter") "/folders/.darter/volumes/" $name "." $namespace }}
{{- /* Kubernetes binds a volume only once, so a claim that was deleted gets another. */}}
{{- $volume := printf "darter.%s.%s" $name $namespace }}
{{- if lookup "v1" "PersistentVolume" "" $volume }}{{ $volume = printf "%s.%d" $volume $.Release.Revision }}{{ end }}
{{- /* The namespace's users may have written the claim, so only a name of ours counts. */}}
{{- $bound := dig "spec" "volumeName" "" (lookup "v1" "PersistentVolumeClaim" $namespace (print "darter-" $name)) }}
{{- if regexMatch (printf "^darter[.]%s[.]%s([.][0-9]{1,9})?$" $name $namespace) $bound }}{{ $volume = $bound }}{{ end }}
{{- $boundPath := dig "spec" "local" "path" $path (lookup "v1" "PersistentVolume" "" $volume) }}
{{- if ne $boundPath $path }}
{{- fail (printf "config.cache.dir has changed, but the claim darter-%s cannot move from %s. Delete its pods, and then run: kubectl -n %s delete pvc/darter-%s pv/%s" $name $boundPath $namespace $name $volume) }}
{{- end }}
---
# A volume's path and affinity cannot change, so they name neither a revision nor the entry's nodes.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $volume }}
  {{- include "darter.claim.metadata" $claim | nindent 2 }}
spec:
  local: {path: {{ $path | quote }}}
  accessModes: [ReadOnlyMany]
  # This keeps the kubelet from creating a subPath and from applying a pod's fsGroup.
  mountOptions: [ro]
  capacity: {storage: 1Gi} # required, and not a limit
  storageClassName: ""
  persistentVolumeReclaimPolicy: Retain
  claimRef: {namespace: {{ $namespace | quote }}, name: darter-{{ $name }}}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/os, operator: In, values: [linux]}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: darter-{{ $name }}
  namespace: {{ $namespace | quote }}
  {{- include "darter.claim.metadata" $claim | nindent 2 }}
spec:
  volumeName: {{ $volume }}
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  resources: {requests: {storage: 1Gi}}
{{- if semverCompare ">=1.30.0-0" $.Capabilities.KubeVersion.Version }}
{{- include "darter.claim.refuseWriters" $claim }}
{{- end }}
{{- if include "darter.claim.mutationApi" $ }}
{{- include "darter.claim.setReadOnly" $claim }}
{{- end }}
{{- end }}
{{- end }}
