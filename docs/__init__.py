"""The programs behind the documents: `generate` writes the reference pages, `console_picture` a screenshot, and `website` the site."""
