# The shell functions of docs/guides/models.md. models/test_llm_differential.py runs them, and sets URL, KEY and MODEL.

hypha_claude() {
  ANTHROPIC_BASE_URL=$URL ANTHROPIC_AUTH_TOKEN=$KEY ANTHROPIC_DEFAULT_HAIKU_MODEL=$MODEL claude --model "$MODEL" "$@"
}
hypha_codex() {
  KEY=$KEY codex -c model="$MODEL" -c model_provider=hypha -c web_search=disabled \
    -c "model_providers.hypha={name='Hypha', base_url='$URL/v1', env_key='KEY'}" "$@"
}
