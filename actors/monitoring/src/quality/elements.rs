//! Checks the elements that `score` and `prediction` choose, such as `probabilities[2]`, against a version's signature.

use starling_domain::models::TensorSpec;
use starling_engine::outputs::output_ref::{Element, OutputRef};
use starling_engine::outputs::score::is_label;
use starling_engine::outputs::targets;
use starling_resources::FieldError;

use super::checks::invalid;
use super::{Quality, QualityTask};

/// An output of a version, with the element that a setting chooses.
#[derive(Clone, Copy)]
struct Choice<'a> {
    spec: &'a TensorSpec,
    element: Option<Element<'a>>,
}

impl<'a> Choice<'a> {
    /// `None` if the version has no such output.
    fn find(outputs: &'a [TensorSpec], path: &'a str) -> Option<Self> {
        let named = |name: &str| outputs.iter().find(|spec| spec.name.eq_ignore_ascii_case(name));
        let path = path.strip_prefix("outputs.").unwrap_or(path);
        let OutputRef { output, element } = OutputRef::parse(path, |name| named(name).is_some());
        Some(Self { spec: named(output)?, element })
    }

    /// Counted from 1.
    fn position(self) -> Option<i64> {
        if let Some(Element::Position(position)) = self.element { Some(position) } else { None }
    }

    fn check_range(self, field: &str) -> Result<(), FieldError> {
        let Some((position, columns)) = self.position().zip(targets::columns(self.spec)) else {
            return Ok(());
        };
        if (1..=columns as i64).contains(&position) {
            return Ok(());
        }
        let name = &self.spec.name;
        Err(invalid(
            field,
            format!("'{name}' has no element {position}; choose a position from 1 to {columns}"),
        ))
    }
}

/// The outputs of one version that hold its score and its predicted class.
pub(super) struct Elements<'a> {
    quality: &'a Quality,
    score: Option<Choice<'a>>,
    class: Option<Choice<'a>>,
    /// Whether some output could be a score, even if it is not clear which.
    has_floats: bool,
    /// See [`targets::own_target`].
    has_output_per_target: bool,
}

impl<'a> Elements<'a> {
    /// `score` is the path of the version's score, if it is known.
    pub(super) fn new(quality: &'a Quality, outputs: &'a [TensorSpec], score: Option<&'a str>) -> Self {
        let score = score.and_then(|path| Choice::find(outputs, path));
        let class = match &quality.prediction {
            Some(path) => Choice::find(outputs, path),
            None if quality.task == Some(QualityTask::Regression) => None,
            None => targets::class_output(outputs)
                .map(|index| Choice { spec: &outputs[index], element: None })
                .filter(|class| score.is_none_or(|score| score.spec.name != class.spec.name)),
        };
        let has_floats = outputs.iter().any(|spec| spec.data_type.is_float() && !is_label(&spec.name));
        let has_output_per_target = outputs.iter().any(|spec| targets::own_target(spec).is_some());
        Self { quality, score, class, has_floats, has_output_per_target }
    }

    pub(super) fn has_class_output(&self) -> bool {
        self.class.is_some()
    }

    /// The number of targets, if the version has several.
    pub(super) fn target_count(&self) -> Option<usize> {
        let class = self.class?;
        let score = if self.has_floats { self.score? } else { self.score.unwrap_or(class) };
        targets::count(class.spec, score.spec)
    }

    /// The chosen target, from 1.
    pub(super) fn target(&self) -> Option<i64> {
        [self.score, self.class].into_iter().flatten().find_map(Choice::position)
    }

    /// If each target has its own score output, `score` must name one, and `prediction` must not choose another target.
    fn check_output_per_target(&self) -> Result<(), FieldError> {
        let Some(class) = self.class.filter(|class| targets::columns(class.spec) > Some(1)) else {
            return Ok(());
        };
        let position = class.position();
        let of_score = self.score.and_then(|score| targets::own_target(score.spec));
        let is_other_target = of_score.zip(position).is_some_and(|(index, position)| index != position - 1);
        if !self.has_output_per_target || self.score.is_some() && !is_other_target {
            return Ok(());
        }
        let position = position.unwrap_or(1);
        let problem = format!(
            "each target has its own output; choose one as in `score: probabilities_{}` with `prediction: {}[{position}]`",
            position - 1,
            class.spec.name
        );
        Err(invalid("score", problem))
    }

    pub(super) fn check(&self) -> Result<(), FieldError> {
        self.score.map_or(Ok(()), |score| score.check_range("score"))?;
        self.class.map_or(Ok(()), |class| class.check_range("prediction"))?;
        self.check_output_per_target()?;

        let positions = [self.score, self.class].map(|choice| choice?.position());
        let has_targets = self.target_count().is_some();
        if let [Some(of_score), Some(of_class)] = positions
            && has_targets
            && of_score != of_class
        {
            let problem = format!(
                "chooses target {of_class}, but `score` chooses target {of_score}; remove one of them"
            );
            return Err(invalid("prediction", problem));
        }

        let is_regression = self.quality.task == Some(QualityTask::Regression);
        let (field, choice, contents) = match (self.score, self.class) {
            (Some(score), _) if has_targets && self.target().is_none() => ("score", score, "targets"),
            (None, Some(class)) if has_targets && self.target().is_none() => ("prediction", class, "targets"),
            (Some(score), _) if is_regression && score.position().is_none() => ("score", score, "columns"),
            (_, Some(class))
                if !has_targets && self.quality.prediction.is_some() && class.position().is_none() =>
            {
                ("prediction", class, "columns")
            }
            _ => return Ok(()),
        };
        let Some(count @ 2..) = targets::columns(choice.spec) else { return Ok(()) };
        let name = &choice.spec.name;
        Err(invalid(
            field,
            format!(
                "'{name}' has {count} {contents}, and a row has one label; choose one with `{field}: {name}[N]`, counted from 1"
            ),
        ))
    }
}
