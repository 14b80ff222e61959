"""Runs llama.cpp's server with a generated model that streams letters until it is stopped."""

from pathlib import Path

import gguf
import numpy as np

WIDTH = 32
"""The size of the model's hidden state. A small one keeps the CPU time per token low."""
CONTEXT = 16384
"""The longest conversation, in tokens."""


def write_model(path: Path) -> Path:
    """Write a one-layer Llama model that predicts the letter "a" after every token."""
    tokens = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256))]
    kinds = [gguf.TokenType.UNKNOWN, *[gguf.TokenType.CONTROL] * 2, *[gguf.TokenType.BYTE] * 256]
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_block_count(1)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list(tokens)
    writer.add_token_scores([0.0] * len(tokens))
    writer.add_token_types(kinds)
    writer.add_chat_template("{% for message in messages %}{{ message.content }}{% endfor %}")
    # All tokens have the same embedding and the layer adds nothing, so the output is constant.
    # The model never predicts the end of the text, so every response has `max_tokens` tokens.
    output = np.zeros((len(tokens), WIDTH), np.float32)
    output[tokens.index("<0x61>")] = 1
    writer.add_tensor("token_embd.weight", np.ones_like(output))
    writer.add_tensor("output.weight", output)
    for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"):
        writer.add_tensor(f"{name}.weight", np.ones(WIDTH, np.float32))
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
        writer.add_tensor(f"blk.0.{name}.weight", np.zeros((WIDTH, WIDTH), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def server_command(model: Path, port: int, host: str = "127.0.0.1") -> list[str]:
    """Return the command for a server that uses one thread and no CPU time while it is idle."""
    return [
        *("llama-server", "--model", str(model), "--host", host, "--port", str(port), "--metrics"),
        *("--threads", "1", "--poll", "0", "--parallel", "2", "--ctx-size", str(CONTEXT)),
        *("--threads-http", "32", "--cache-ram", "0", "--no-warmup"),
    ]
