# The manual as a site: `make docs` builds it into build/site. It loads nothing from other hosts.
# The navigation is the table of contents in docs/index.md; the hooks read it.
site_name: GALA
site_description: Reinforcement learning by gossip, on one machine or on Kubernetes
site_dir: build/site
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # system fonts; the theme's would come from Google
  logo: images/logo.svg
  favicon: images/logo.svg
  features: [content.code.copy, navigation.footer, navigation.top, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
extra_css: [_site/site.css]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}
plugins:
  - search: {separator: '[\s\-.,:;()`/]+'}  # finds `worker.learnersPerPod` by its last part
hooks: [docs/_site/hooks.py]
exclude_docs: |
  /_site/*.py
  __pycache__/
