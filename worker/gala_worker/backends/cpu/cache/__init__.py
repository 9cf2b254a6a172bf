"""The activation cache: forward passes from acting, reused in the backward pass."""
