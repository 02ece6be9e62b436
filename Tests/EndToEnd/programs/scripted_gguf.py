"""Writes a Llama model of 2 MB whose replies are fixed: `python scripted_gguf.py FOLDER < SCRIPT.json`.

The script has a chat `template`, the `replies` (lists of tokens) by prompt, and a `default` reply. Each prompt is one token. The model's
only layer is zero, so the next token depends only on the last one: a token's output weights are the embedding of its predecessor.
FOLDER receives `chat.gguf`, and `embedder.gguf`, which is marked as an embedding model.
"""

import json
import sys

import gguf
import numpy
from gguf import TokenType

WIDTH = 64
END = 2

script = json.load(sys.stdin)
tokens = [("<unk>", TokenType.UNKNOWN), ("<s>", TokenType.CONTROL), ("</s>", TokenType.CONTROL), ("▁", TokenType.NORMAL)]
tokens += [(f"<0x{byte:02X}>", TokenType.BYTE) for byte in range(256)]
# The tokens so far are all followed by the default reply.
successors = [len(tokens)] * len(tokens)
for prompt, reply in [(None, script["default"]), *script["replies"].items()]:
    chain = [(prompt, TokenType.USER_DEFINED)] if prompt else []
    chain += [(piece.replace(" ", "▁"), TokenType.NORMAL) for piece in reply]
    successors += [*range(len(tokens) + 1, len(tokens) + len(chain)), END]
    tokens += chain
assert len({text for text, _ in tokens}) == len(tokens), "each token may occur only once in the script"
# Random vectors are nearly orthogonal, so the successor's logit is by far the highest.
vectors = numpy.random.default_rng(0).choice([-2, 2], (len(tokens), WIDTH)).astype(numpy.float32)

for name in "chat", "embedder":
    writer = gguf.GGUFWriter(f"{sys.argv[1]}/{name}.gguf", "llama")
    writer.add_context_length(8192)
    writer.add_embedding_length(WIDTH)
    writer.add_block_count(1)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(1)
    writer.add_head_count_kv(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list([text for text, _ in tokens])
    writer.add_token_types([kind for _, kind in tokens])
    writer.add_chat_template(script["template"])
    if name == "embedder":
        writer.add_pooling_type(gguf.PoolingType.MEAN)
    writer.add_tensor("token_embd.weight", vectors[successors])
    writer.add_tensor("output.weight", vectors)
    for norm in "output_norm", "blk.0.attn_norm", "blk.0.ffn_norm":
        writer.add_tensor(f"{norm}.weight", numpy.ones(WIDTH, numpy.float32))
    for matrix in "attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down":
        writer.add_tensor(f"blk.0.{matrix}.weight", numpy.zeros((WIDTH, WIDTH), numpy.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
