//! Suggests what the user may have meant by a name that does not exist.

use tartan_api::rpc::Failure;

/// Returns `; did you mean NAME?` for the closest of the known names, or an empty string if none is close.
pub(crate) fn did_you_mean<T: AsRef<str>>(typed: &str, known: impl IntoIterator<Item = T>) -> String {
    // Compute the allowed number of edits without the namespace, so that a long namespace does not make two short names look
    // alike.
    let allowed = (typed.rsplit('/').next().unwrap_or(typed).len() / 3).clamp(1, 3);
    let distance = |name: &str| match name.rsplit('/').next() == typed.rsplit('/').next() {
        true => 1,
        false => strsim::osa_distance(typed, name),
    };
    let close = known
        .into_iter()
        .map(|name| (distance(name.as_ref()), name))
        .filter(|(distance, _)| *distance <= allowed);
    let closest = close.min_by_key(|(distance, _)| *distance);
    closest.map(|(_, name)| format!("; did you mean {}?", name.as_ref())).unwrap_or_default()
}

/// Replaces the advice in an agent's error (the text from the first `;`) with `suggestion`, unless `suggestion` is empty.
pub(crate) fn with_suggestion(mut error: anyhow::Error, suggestion: &str) -> anyhow::Error {
    if let Some(Failure { message, .. }) = error.downcast_mut().filter(|_| !suggestion.is_empty()) {
        message.truncate(message.find(';').unwrap_or(message.len()));
        message.push_str(suggestion);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_close_names_are_suggested() {
        let pods = ["default/client", "default/db", "shop/web"];
        assert_eq!(did_you_mean("default/clint", pods), "; did you mean default/client?");
        assert_eq!(did_you_mean("default/web", pods), "; did you mean shop/web?");
        assert_eq!(did_you_mean("default/xy", pods), "");
    }
}
