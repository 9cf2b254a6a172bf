"""A script's code that holds a tensor of the GPU."""

import torch

from gala.pickled import code_file


def test_it_is_loaded_on_a_machine_without_a_gpu(tmp_path, monkeypatch):
    table = torch.arange(3.0)
    with monkeypatch.context() as patch:
        patch.setattr(torch.serialization, "location_tag", lambda storage: "cuda:0")
        content = code_file.pack([{"look_up": lambda index: table[index]}])
    assert b"cuda:0" in content
    (tmp_path / code_file.FILE).write_bytes(content)
    monkeypatch.setenv(code_file.ENV_CODE_FILE, str(tmp_path / code_file.FILE))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert code_file.find_object("look_up")(2).item() == 2
