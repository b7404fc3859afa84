# Refuses to lower the replicas of kubernetes.yaml by more than one at a time, except to zero
#
# A member whose pod is gone still counts as a voter until you remove it. After a step from five pods to three,
# one more stop would end all writes. That happens easily: `kubectl apply` undoes an earlier `kubectl scale`.
#
# This applies to every StatefulSet called quorumlog, in all namespaces, so it needs a cluster administrator.

apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: quorumlog-scale-down
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [quorumlog]
  variables: # `kubectl scale` omits a zero
    - {name: before, expression: "oldObject.?spec.?replicas.orValue(0)"}
    - {name: after, expression: "object.?spec.?replicas.orValue(0)"}
  validations:
    - expression: variables.after == 0 || variables.after >= variables.before - 1
      message: >-
        lower the replicas of quorumlog by one at a time, and run `quorumlog member remove` after each step.
        To keep all members, put their number into kubernetes.yaml
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: quorumlog-scale-down
spec:
  policyName: quorumlog-scale-down
  validationActions: [Deny]
