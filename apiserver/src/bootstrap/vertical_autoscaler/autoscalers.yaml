# The field names and types of upstream's VerticalPodAutoscaler, so that upstream's components also work with this CRD.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: verticalpodautoscalers.autoscaling.k8s.io
  annotations:
    api-approved.kubernetes.io: https://github.com/kubernetes/kubernetes/pull/63797
spec:
  group: autoscaling.k8s.io
  scope: Namespaced
  names:
    kind: VerticalPodAutoscaler
    listKind: VerticalPodAutoscalerList
    plural: verticalpodautoscalers
    singular: verticalpodautoscaler
    shortNames: [vpa]
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Mode, type: string, jsonPath: .spec.updatePolicy.updateMode}
        - {name: CPU, type: string, jsonPath: ".status.recommendation.containerRecommendations[0].target.cpu"}
        - {name: Mem, type: string, jsonPath: ".status.recommendation.containerRecommendations[0].target.memory"}
        - {name: Provided, type: string, jsonPath: ".status.conditions[?(@.type=='RecommendationProvided')].status"}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: MinReplicas, type: integer, priority: 1, jsonPath: .spec.updatePolicy.minReplicas}
        - {name: OOMSeconds, type: integer, priority: 1, jsonPath: .spec.updatePolicy.evictAfterOOMSeconds}
      schema:
        openAPIV3Schema:
          description: Sets the CPU and memory requests of a workload's containers from their observed usage.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              description: The workload to scale, and the policies for scaling it.
              type: object
              required: [targetRef]
              properties:
                targetRef:
                  description: The workload in this namespace that controls the pods, such as a Deployment.
                  type: object
                  x-kubernetes-map-type: atomic
                  required: [kind, name]
                  properties:
                    apiVersion: {type: string}
                    kind: {type: string}
                    name: {type: string}
                updatePolicy:
                  description: When and how recommendations are applied to pods.
                  type: object
                  properties:
                    updateMode:
                      description: >-
                        Off only recommends. Initial also sets the resources of new pods. In addition, Recreate (the default, also
                        called Auto) evicts running pods, InPlace resizes them, and InPlaceOrRecreate evicts those that it cannot resize.
                      type: string
                      enum: ["Off", Initial, Recreate, InPlaceOrRecreate, InPlace, Auto]
                    minReplicas:
                      description: No pod is evicted while the workload has fewer live replicas. 2 by default.
                      type: integer
                      format: int32
                    evictAfterOOMSeconds:
                      description: An OOM kill within this time of a container's start triggers an update. 600 by default.
                      type: integer
                      format: int32
                      minimum: 1
                    evictionRequirements:
                      description: Directions of change that must all be present for a running pod to be updated.
                      type: array
                      items:
                        type: object
                        required: [changeRequirement, resources]
                        properties:
                          changeRequirement: {type: string, enum: [TargetHigherThanRequests, TargetLowerThanRequests]}
                          resources:
                            description: The requirement holds if at least one of these resources meets it.
                            type: array
                            items: {type: string}
                resourcePolicy:
                  description: Constraints on the recommendations.
                  type: object
                  properties:
                    containerPolicies:
                      description: At most one policy for each container.
                      type: array
                      items:
                        type: object
                        properties:
                          containerName:
                            description: A container's name, or * for all containers without a policy of their own.
                            type: string
                          mode:
                            description: Off excludes the container from autoscaling.
                            type: string
                            enum: [Auto, "Off"]
                          minAllowed:
                            description: The smallest requests to recommend.
                            type: object
                            additionalProperties: &quantity
                              x-kubernetes-int-or-string: true
                              anyOf: [{type: integer}, {type: string}]
                              pattern: '^[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([KMGTPE]i|[numkMGTPE]|[eE][+-]?[0-9]+)?$'
                          maxAllowed:
                            description: The largest requests to recommend.
                            type: object
                            additionalProperties: *quantity
                          controlledResources:
                            description: The resources to scale, cpu and memory by default.
                            type: array
                            items: {type: string}
                          controlledValues:
                            description: Whether limits keep their ratio to the requests (the default) or stay unchanged.
                            type: string
                            enum: [RequestsAndLimits, RequestsOnly]
                          oomBumpUpRatio:
                            <<: *quantity
                            description: The factor by which memory grows after an OOM kill, 1.2 by default.
                          oomMinBumpUp:
                            <<: *quantity
                            description: The minimum increase of memory after an OOM kill, 100Mi by default.
                          memoryAggregationIntervalSeconds:
                            description: The length of the intervals whose memory peaks are recorded, one day by default.
                            type: integer
                            format: int32
                            minimum: 1
                          memoryAggregationIntervalCount:
                            description: The number of intervals for which an unused history is kept, 8 by default.
                            type: integer
                            format: int64
                            minimum: 1
                          startupBoost: &boost
                            description: Extra CPU while a pod starts. The built-in autoscaler rejects this field.
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                recommenders:
                  description: At most one recommender, which writes the status. The built-in one is named default.
                  type: array
                  items:
                    type: object
                    required: [name]
                    properties:
                      name: {type: string}
                startupBoost: *boost
            status:
              description: The current recommendation and conditions.
              type: object
              properties:
                observedGeneration: {type: integer, format: int64, minimum: 0}
                conditions:
                  type: array
                  items:
                    type: object
                    required: [status, type]
                    properties:
                      type: {type: string}
                      status: {type: string}
                      reason: {type: string}
                      message: {type: string}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64, minimum: 0}
                recommendation:
                  type: object
                  properties:
                    containerRecommendations:
                      type: array
                      items:
                        type: object
                        required: [target]
                        properties:
                          containerName: {type: string}
                          target:
                            description: The requests that new and updated pods get.
                            type: object
                            additionalProperties: *quantity
                          lowerBound:
                            description: A running pod that requests less is updated.
                            type: object
                            additionalProperties: *quantity
                          upperBound:
                            description: A running pod that requests more is updated.
                            type: object
                            additionalProperties: *quantity
                          uncappedTarget:
                            description: The target without minAllowed and maxAllowed.
                            type: object
                            additionalProperties: *quantity
