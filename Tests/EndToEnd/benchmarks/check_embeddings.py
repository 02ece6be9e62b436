"""Soorma's memory by meaning with a real model: what the unmodified SDK stores at one node, it finds at another.

    pip install onnxruntime tokenizers huggingface_hub
    python -m benchmarks.check_embeddings

Not run by CI, as it downloads a model of 23 MB (all-MiniLM-L6-v2, from huggingface.co).
"""

import json
import subprocess
import tempfile
from pathlib import Path

import numpy
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

from support import environments
from support.cluster import Cluster, clean_environment, poll
from support.gateways import Gateway
from support.provider import Provider

MODEL = "Xenova/all-MiniLM-L6-v2"
STORED = ["The automobile needs new tyres", "Containers share a kernel", "The invoice was not paid",
          "A puppy barks at night", "She plants tulips in autumn", "The server lost its tables after a power failure"]
ASKED = {"car": STORED[0], "dog": STORED[3], "flowers": STORED[4], "database crash": STORED[5]}

PROGRAM = """
import asyncio, json, sys
from soorma.memory.client import MemoryServiceClient

async def main(stored, asked, here, there):
    who = {"service_tenant_id": "t1", "service_user_id": "ada"}
    writer, reader = (MemoryServiceClient(base_url=url) for url in (here, there))
    for text in stored:
        await writer.store_knowledge(text, **who)
    for attempt in range(50):
        found = {words: [(one.score, one.content) for one in await reader.search_knowledge(words, **who)] for words in asked}
        if all(hits and hits[0][0] > 0.7 for hits in found.values()):
            break
        await asyncio.sleep(0.2)
    print(json.dumps(found))

asyncio.run(main(*json.loads(sys.argv[1])))
"""


class Model:
    def __init__(self):
        self.tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
        self.tokenizer.no_padding()
        self.session = onnxruntime.InferenceSession(
            hf_hub_download(MODEL, "onnx/model_quantized.onnx"), providers=["CPUExecutionProvider"])

    def __call__(self, text: str) -> list[float]:
        ids = numpy.array([self.tokenizer.encode(text).ids])
        tokens = self.session.run(None, {"input_ids": ids, "attention_mask": numpy.ones_like(ids),
                                         "token_type_ids": numpy.zeros_like(ids)})[0][0]
        mean = tokens.mean(axis=0)
        return [float(value) for value in mean / numpy.linalg.norm(mean)]


def main():
    python = environments.make("soorma-0.9.1")
    with tempfile.TemporaryDirectory() as name:
        directory, provider, cluster = Path(name), Provider(embed=Model()), None
        try:
            cluster = Cluster(3, directory).start()
            gateway = Gateway(directory, cluster, {
                "providers": {"local": {"url": provider.url}}, "models": {"embeddings": ["local/minilm"]}})
            poll(lambda: all(node.metric("hypha_workers") >= 1 for node in cluster), 10, "the gateway serves all nodes")
            words = json.dumps([STORED, list(ASKED), cluster[0].url, cluster[1].url])
            done = subprocess.run([python, "-P", "-c", PROGRAM, words], capture_output=True, text=True, timeout=60,
                                  env=clean_environment(NO_PROXY="*"))
            assert done.returncode == 0, done.stderr[-2_000:]
            for asked, hits in json.loads(done.stdout.splitlines()[-1]).items():
                print(f"{asked!r} finds " + ", ".join(f"{text!r} {score:.2f}" for score, text in hits[:2]))
                assert hits[0][1] == ASKED[asked] and hits[0][0] > 0.7 and all(score < 0.7 for score, _ in hits[1:]), hits
            gateway.stop()
        finally:
            if cluster:
                cluster.stop()
            provider.stop()


if __name__ == "__main__":
    main()
