# spark-submit has no ServiceAccount token, so it authenticates with the kubeconfig that `kontiki up` wrote.
apiVersion: v1
kind: ServiceAccount
metadata: {name: spark}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: spark}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: ServiceAccount, name: spark, namespace: default}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: spark}
data:
  job.py: |
    from operator import add
    from pyspark import SparkContext

    with SparkContext() as context:
        pairs = context.parallelize(range(1000), 4).keyBy(lambda number: number % 2)
        print("sums:", sorted(pairs.reduceByKey(add).collect()))
  spark.properties: |
    spark.master k8s://https://kubernetes.default.svc
    spark.submit.deployMode cluster
    spark.driver.memory 512m
    spark.executor.memory 512m
    spark.executor.instances 2
    spark.scheduler.minRegisteredResourcesRatio 1
    spark.kubernetes.container.image ecosystem:1
    spark.kubernetes.authenticate.driver.serviceAccountName spark
    spark.kubernetes.driver.pod.name spark-driver
    spark.kubernetes.driver.request.cores 100m
    spark.kubernetes.executor.request.cores 100m
    spark.kubernetes.driver.podTemplateFile /job/pod.yaml
    spark.kubernetes.executor.podTemplateFile /job/pod.yaml
  # The image has no entrypoint for Spark, so this template adds one.
  pod.yaml: |
    apiVersion: v1
    kind: Pod
    spec:
      volumes: [{name: job, configMap: {name: spark}}]
      containers: [{name: spark, command: [bash, /job/start.sh], volumeMounts: [{name: job, mountPath: /job}]}]
  start.sh: |
    [ "$1" != driver ] || exec spark-submit --deploy-mode client --conf "spark.driver.bindAddress=$SPARK_DRIVER_BIND_ADDRESS" "${@:2}"
    mapfile -t options < <(printenv "${!SPARK_JAVA_OPT_@}")
    exec java "${options[@]}" "-Xmx$SPARK_EXECUTOR_MEMORY" -cp "$SPARK_HOME/jars/*" \
      org.apache.spark.scheduler.cluster.k8s.KubernetesExecutorBackend --app-id "$SPARK_APPLICATION_ID" \
      --driver-url "$SPARK_DRIVER_URL" --executor-id "$SPARK_EXECUTOR_ID" --cores "$SPARK_EXECUTOR_CORES" \
      --hostname "$SPARK_EXECUTOR_POD_IP" --podName "$SPARK_EXECUTOR_POD_NAME"
---
apiVersion: v1
kind: Pod
metadata: {name: spark-submit}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  volumes: [{name: job, configMap: {name: spark}}, {name: kubeconfig, secret: {secretName: kubeconfig}}]
  containers:
    - name: submit
      image: ecosystem:1
      command: [spark-submit, --properties-file, /job/spark.properties, "local:///job/job.py"]
      env: [{name: KUBECONFIG, value: /credentials/kubeconfig}]
      volumeMounts: [{name: job, mountPath: /job}, {name: kubeconfig, mountPath: /credentials}]
