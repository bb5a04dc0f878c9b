{{- if include "kvstore.hasAdmissionPolicy" . }}
{{- $name := include "kvstore.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $stops := printf "kvstore.%s.%s.stops" $namespace $name }}
{{- $resizes := printf "kvstore.%s.%s.resizes" $namespace $name }}
{{- $shutdowns := printf "kvstore.%s.%s.shutdowns" $namespace $name }}

{{- /* Helm creates policies after it has changed the StatefulSet, which is too late for a rollout's first pod, the last one. */}}
{{- if not (lookup "admissionregistration.k8s.io/v1" "ValidatingAdmissionPolicyBinding" "" $stops) }}
  {{- $budget := lookup "policy/v1" "PodDisruptionBudget" $namespace $name }}
  {{- $last := printf "%s-%d" $name (sub (min .Values.replicas (dig "status" "expectedPods" 0 $budget)) 1) }}
  {{- range lookup "v1" "Pod" $namespace $last | dig "status" "conditions" list }}
    {{- if and (eq .type "Ready") (eq .status "True") (not $budget.status.disruptionsAllowed) }}
      {{- fail (printf "a pod is down, and this upgrade would stop %s before its admission policy exists: bring the pod back, or apply the policy first as docs/kubernetes.md shows" $last) }}
    {{- end }}
  {{- end }}
{{- end }}
# Invariant: a ready pod is deleted only if the disruption budget would allow its eviction. By itself, a StatefulSet
# ignores the budget, and looks only at the pods that it has already updated.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $stops }}
  labels: { {{- include "kvstore.label" . -}} }
  # Once the last policy that reads budgets is deleted, an API server never refreshes its copy of them again, so a later
  # installation would be unprotected. Keeping the policy also protects a rollback to a chart that lacks it.
  annotations: {helm.sh/resource-policy: keep}
spec:
  paramKind: {apiVersion: policy/v1, kind: PodDisruptionBudget}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote $namespace }}}
    objectSelector:
      matchLabels: { {{- include "kvstore.label" . -}} }
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
  matchConditions:
    - name: is-ready  # a broken pod can always be replaced
      expression: >-
        !has(oldObject.metadata.deletionTimestamp) && oldObject.status.?phase.orValue('') == 'Running'
        && oldObject.status.?conditions.orValue([]).exists(one, one.type == 'Ready' && one.status == 'True')
    - name: is-not-forced
      expression: request.options.?gracePeriodSeconds.orValue(1) != 0
    - name: is-not-garbage  # of a deleted StatefulSet
      expression: request.userInfo.username != 'system:serviceaccount:kube-system:generic-garbage-collector'
  variables:
    - name: disabled
      expression: params.metadata.?annotations['kvstore/admission-policy'].orValue('') == 'false'
    - name: scaledAway  # the other policy has checked that. The budget expects no pods either if they are orphans
      expression: >-
        oldObject.metadata.?ownerReferences.orValue([]).size() > 0
        && int(oldObject.metadata.name.substring({{ len $name | add1 }})) >= params.status.expectedPods
  validations:
    - expression: params.status.disruptionsAllowed > 0 || variables.disabled || variables.scaledAway
      reason: Forbidden
      message: >-
        another pod is down, so stopping this one could cost a shard its majority. A rollout continues once that pod is
        ready. If it needs the new configuration, delete it.
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $stops }}
  labels: { {{- include "kvstore.label" . -}} }
  annotations: {helm.sh/resource-policy: keep}
spec:
  policyName: {{ $stops }}
  validationActions: [Deny]
  paramRef: {name: {{ quote $name }}, namespace: {{ quote $namespace }}, parameterNotFoundAction: Allow}
---
# Invariant: the two changes that need the prepare Job are made by that Job, whose permission lasts for one generation.
# A permission in the manifest would also reach a rollback to a revision whose Job had failed.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $resizes }}
  labels: { {{- include "kvstore.label" . -}} }
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote $namespace }}}
    resourceRules:
      - apiGroups: [apps, policy]
        apiVersions: [v1]
        resources: [statefulsets, statefulsets/scale, poddisruptionbudgets]
        resourceNames: [{{ quote $name }}]
        operations: [UPDATE]
  variables:
    - {name: generation, expression: "string(oldObject.metadata.?generation.orValue(0))"}
    - {name: prepared, expression: "object.metadata.?annotations['kvstore/prepared'].orValue('')"}
    - {name: replicas, expression: "object.spec.?replicas.orValue(0)"}
    - {name: unavailable, expression: "string(object.spec.?maxUnavailable.orValue(1))"}
  validations:
    - expression: >-  # 0 stops the cluster
        variables.replicas == 0 || variables.replicas >= oldObject.spec.?replicas.orValue(0)
        || variables.prepared == variables.generation + ':' + string(variables.replicas)
      reason: Forbidden
      message: the last nodes may hold a shard's majority. Lower replicas with helm upgrade, which drains them first.
    # An upgrade compares replicas with the claims, and kubectl scale names them. A rollback does neither.
    - expression: >-
        variables.replicas == 0 || oldObject.spec.?replicas.orValue(0) > 0
        || request.options.?fieldManager.orValue('') != 'helm'
        || object.metadata.?annotations['kvstore/starts-generation'].orValue('') == variables.generation
      reason: Forbidden
      message: this revision may have too few pods for the stopped cluster. Start it with helm upgrade, and then roll back.
    - expression: >-
        variables.unavailable in ['1', string(oldObject.spec.?maxUnavailable.orValue(1))]
        || variables.prepared == variables.generation + ':' + variables.unavailable
      reason: Forbidden
      message: a shard may have too few replicas. Raise maxUnavailable with helm upgrade, which checks that first.
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $resizes }}
  labels: { {{- include "kvstore.label" . -}} }
spec:
  policyName: {{ $resizes }}
  validationActions: [Deny]
---
# Kubernetes recounts a budget only when it or a pod changes, so the first policy does not notice a scale to 0 by itself.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $shutdowns }}
  labels: { {{- include "kvstore.label" . -}} }
spec:
  paramKind: {apiVersion: policy/v1, kind: PodDisruptionBudget}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote $namespace }}}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ quote $name }}]
        operations: [UPDATE]
  validations:
    - expression: >-
        object.spec.?replicas.orValue(0) > 0 || oldObject.spec.?replicas.orValue(0) == 0
        || params.status.disruptionsAllowed > 0
      message: >-
        a pod is down, so the others keep running until you also run:
        kubectl -n {{ $namespace }} annotate --overwrite pods -l app.kubernetes.io/name={{ $name }} kvstore/stopped="$(date)"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $shutdowns }}
  labels: { {{- include "kvstore.label" . -}} }
spec:
  policyName: {{ $shutdowns }}
  validationActions: [Warn]
  paramRef: {name: {{ quote $name }}, namespace: {{ quote $namespace }}, parameterNotFoundAction: Allow}
{{- end }}
