"""Supports checkouts without symbolic links, where fanfare/v1 is a text file. See also pyproject.toml."""

import os

from setuptools import setup

if os.path.isdir("fanfare/v1"):
    setup()
else:
    # The default kind of editable install cannot map a subpackage to another directory.
    setup(package_dir={"fanfare.v1": "../../gen/python/fanfare/v1"}, options={"editable_wheel": {"mode": "strict"}})
