"""A custom trainer for a language model: it learns by RL to write reviews that a sentiment classifier rates positive.

Run it with `gala run examples/reviews.yaml`. See docs/reference/trainers.md.
"""

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

PROMPTS = ("This film", "The actors", "The story", "I watched it because", "In the end", "My friends say that")


class Reviews:
    """Trains a LoRA adapter of the frozen model `writer`. The classifier `judge` provides the reward."""

    def __init__(self, task, writer, judge, texts=16, tokens=12, temperature=0.8, rate=1e-3, kl_coefficient=0.3):
        self.device, self.texts, self.temperature, self.kl_coefficient = task.device, texts, temperature, kl_coefficient
        self.tokenizer = AutoTokenizer.from_pretrained(writer)
        self.sampling = {
            "do_sample": True,
            "top_k": 0,
            "temperature": temperature,
            "min_new_tokens": tokens,
            "max_new_tokens": tokens,
            "pad_token_id": self.tokenizer.eos_token_id,
        }
        base = AutoModelForCausalLM.from_pretrained(writer, dtype=torch.float32)
        self.model = get_peft_model(base, LoraConfig(target_modules="all-linear")).to(task.device).eval()
        self.optimizer = torch.optim.Adam((each for each in self.model.parameters() if each.requires_grad), lr=rate)
        self.judge_tokenizer = AutoTokenizer.from_pretrained(judge)
        self.judge = AutoModelForSequenceClassification.from_pretrained(judge).to(task.device).eval()

    @torch.no_grad()
    def write(self, prompt):
        """Sample completions of a prompt. Return the tokens [N, L], which include the prompt, and its length."""
        given = self.tokenizer([prompt] * self.texts, return_tensors="pt").to(self.device)
        return self.model.generate(**given, **self.sampling), given.input_ids.shape[1]

    @torch.no_grad()
    def praise(self, texts):
        """Return the reward [N] of texts [N, L]: the classifier's log-probability that each is positive."""
        inputs = self.judge_tokenizer(self.tokenizer.batch_decode(texts), padding=True, return_tensors="pt")
        return self.judge(**inputs.to(self.device)).logits.log_softmax(1)[:, 1]

    def log_probabilities(self, texts, given):
        """Return the log-probabilities [N, L - given] of the generated tokens."""
        logits = self.model(texts[:, :-1]).logits[:, given - 1 :] / self.temperature
        return logits.log_softmax(2).gather(2, texts[:, given:, None]).squeeze(2)

    def update(self, progress):
        """Take one GRPO step (arXiv 2402.03300, section 4.1). Advantages are relative to the prompt's other texts."""
        texts, given = self.write(PROMPTS[torch.randint(len(PROMPTS), ())])
        praise = self.praise(texts)
        advantages = (praise - praise.mean()) / (praise.std() + 1e-4)
        log_probs = self.log_probabilities(texts, given)
        with torch.no_grad(), self.model.disable_adapter():
            reference = self.log_probabilities(texts, given)
        kl = (reference - log_probs).exp() - (reference - log_probs) - 1
        loss = (self.kl_coefficient * kl - advantages[:, None] * log_probs).mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        return {"steps": len(texts), "returns": 100 * praise.exp(), "kl": kl.mean()}

    def evaluate(self):
        """Yield each prompt's mean probability of a positive text, in percent, and print one sample."""
        for prompt in PROMPTS:
            texts, _ = self.write(prompt)
            print(self.tokenizer.decode(texts[0]).replace("\n", " "))
            yield 100 * self.praise(texts).exp().mean()

    def state_dict(self):
        """Return the state that a checkpoint stores in addition to the adapter."""
        return self.optimizer.state_dict()

    def load_state_dict(self, state):
        """Restore the result of `state_dict`."""
        self.optimizer.load_state_dict(state)
