# Generate the completions from the installed binary, so that they always match its version.
millpond completions fish | source
