"""``helm test``: request a chat completion from every model that the routers serve."""

import os
import ssl
import sys
import time

import httpx

address, server_name = sys.argv[1:]
certificate = os.environ.get("CERTIFICATE")  # the routers' certificate, if they serve TLS
tls = ssl.create_default_context(cadata=certificate)
tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
origin = f"{'https' if certificate else 'http'}://{address}"
sni = {"sni_hostname": server_name}
headers = {"authorization": f"Bearer {os.environ['API_KEY']}"}
with httpx.Client(base_url=f"{origin}/v1", headers=headers, verify=tls, timeout=120, trust_env=False) as client:
    deadline = time.monotonic() + 240  # within the default timeout of `helm test`
    while (ready := client.get(f"{origin}/readyz", extensions=sni)).status_code == httpx.codes.SERVICE_UNAVAILABLE:
        if time.monotonic() > deadline:
            sys.exit(f"no verifier is ready: {ready.text}")
        time.sleep(1)
    models = client.get("/models", extensions=sni).raise_for_status().json()["data"]
    for model in models:
        chat = {"model": model["id"], "messages": [{"role": "user", "content": "Say hello."}], "max_tokens": 16}
        response = client.post("/chat/completions", json=chat, extensions=sni).raise_for_status().json()
        message = response["choices"][0]["message"]
        text = message["content"] or message.get("reasoning_content") or ""  # a reasoning model is still thinking
        sys.stdout.write(f"{model['id']}: {text.strip()}\n")
sys.exit(0 if models else "no model is served")
