site_name: Starling
docs_dir: ../../docs
use_directory_urls: false
hooks: [hooks.py]
theme:
  name: readthedocs
  # It would be loaded from another site.
  highlightjs: false
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      # GitHub's anchors, which the links use.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
validation:
  anchors: warn
