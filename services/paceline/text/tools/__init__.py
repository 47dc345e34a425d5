"""Tool calling.

``formats`` holds the tool-call parser of each model family and ``scanner`` their streaming primitives. ``prompts``
renders tools, calls and results into a chat. ``grammar`` constrains calls to the tools' schemas, and ``schemas``
relaxes those that need not be enforced and cannot be.
"""
