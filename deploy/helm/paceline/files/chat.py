"""``helm test``: every model that the routers at an address serve answers a chat."""

import os
import ssl
import sys

import httpx

address, server_name = sys.argv[1:]
certificate = os.environ.get("CERTIFICATE")  # the routers' own, if they speak TLS
trusted = ssl.create_default_context(cadata=certificate)
trusted.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
url, named = f"{'https' if certificate else 'http'}://{address}/v1", {"sni_hostname": server_name}
key = {"authorization": f"Bearer {os.environ['API_KEY']}"}
with httpx.Client(base_url=url, headers=key, verify=trusted, timeout=120, trust_env=False) as web:
    models = web.get("/models", extensions=named).raise_for_status().json()["data"]
    for model in models:
        chat = {"model": model["id"], "messages": [{"role": "user", "content": "Say hello."}], "max_tokens": 16}
        answer = web.post("/chat/completions", json=chat, extensions=named).raise_for_status().json()
        sys.stdout.write(f"{model['id']}: {answer['choices'][0]['message']['content']}\n")
sys.exit(0 if models else "no model is served")
