"""For the failover test: acknowledges each ConfigMap labelled `ping` with a write, and prints every event that it receives."""

from kontiki import ApiError, Client, Error

with Client.from_kubeconfig() as client:
    maps = client.resource("v1", "configmaps", "default")
    for event in maps.watch(label_selector="ping"):
        name = event.object["metadata"]["name"]
        print(event.type, name, flush=True)
        while True:
            try:
                maps.create({"metadata": {"name": f"{name}-python"}})
                break
            except Error as error:
                # During an election, the result of a write is unknown. Only the caller may repeat it.
                if isinstance(error, ApiError) and error.reason == "AlreadyExists":
                    break
                if not error.is_transient:
                    raise
