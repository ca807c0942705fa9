name: Feature request
description: Something that you cannot do with Tartan today.
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: What do you want to do?
      description: Describe the task, and the size and kind of your cluster. docs/limits.md lists the known gaps.
    validations:
      required: true
  - type: textarea
    id: workaround
    attributes:
      label: How do you do it today?
