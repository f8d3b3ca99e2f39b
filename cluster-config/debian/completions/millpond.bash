# Generate the completions from the installed binary, so that they always match its version.
eval "$(millpond completions bash)"
