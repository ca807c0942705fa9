name: Bug report
description: Something does not work as the documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. SECURITY.md says where to send it.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: What did you do, what did you expect, and what happened instead?
    validations:
      required: true
  - type: input
    id: environment
    attributes:
      label: Environment
      description: The output of `tartan --version` and `uname -r`, your preset, and your container runtime or Kubernetes distribution.
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Status
      description: >-
        The output of `tartan status` or `kubectl tartan status`. If traffic is lost or denied, add `tartan explain FROM TO:PORT`.
        `tartan bundle` collects more; it contains your names and addresses, so read it before you attach it.
      render: text
